// Refused writes, and leases that have ended badly. Each incident has its own row, holder and time.

const TROUBLE_PERIOD = 24 * 3600 * 1000;
const TROUBLES = { failed: 'failed', expired: 'lease expired', forced: 'forced release' };

const isRecent = (at) => answeredAt - new Date(at) < TROUBLE_PERIOD;
const refusalKey = ({ fence, presented }) => JSON.stringify([fence, presented]);

/** The leases of the stale tokens in the list, by `refusalKey`. Undefined if the history lacks one. */
let refusedLeases = new Map();
let isLoadingLeases = false;

/**
 * Looks up the lease of each stale token once. It does so after the rows are drawn, and one at a time, so that
 * hundreds of refusals delay neither the page nor its next refresh.
 */
async function loadRefusedLeases() {
  if (isLoadingLeases) return;
  const listed = () => (isListed('troubles') && answers.main?.body.refusals || [])
    .filter(({ reason }) => reason === 'stale');
  const keys = new Set(listed().map(refusalKey));
  refusedLeases = new Map([...refusedLeases].filter(([key]) => keys.has(key)));
  isLoadingLeases = true;
  try {
    for (let refusal; (refusal = listed().find((it) => !refusedLeases.has(refusalKey(it))));) {
      const { body, error } = await get(fencePath(refusal.fence) + '/history');
      if (error) break;
      refusedLeases.set(refusalKey(refusal), body.history.find(({ number }) => number === refusal.presented));
    }
  } catch { /* The rows lack their holders until the next refresh. */ }
  isLoadingLeases = false;
  render();
}

function leaseEndText(lease) {
  const holder = holderText(lease.label);
  switch (lease.outcome) {
    case 'expired':
      return `The lease of ${holder} expired` + (lease.taken_over_at ? '. Another client took over' : '');
    case 'forced':
      return `The lease of ${holder} was ended by ${lease.forced_by ?? 'an operator'}`
        + (lease.force_reason ? ': ' + lease.force_reason : '');
    case 'failed': return `The work of ${holder} ${outcomeText(lease)}`;
    case 'released': return `The lease of ${holder} had already been released`;
    default: return '';
  }
}

function refusalRow(refusal) {
  const isReported = refusal.source === 'report';
  const lease = refusal.reason === 'stale' && refusedLeases.get(refusalKey(refusal));
  const write = [
    refusalText(refusal.reason, refusal.presented, refusal.current, isReported), ...refusalDetails(refusal),
  ].join(' · ');
  const state = isReported ? badge('warn', 'write reported') : badge('bad', 'write refused');
  const text = lease ? [leaseEndText(lease), detail(write)] : write;
  return fenceRow(refusal.fence, state, text, incidentTime(refusal.at));
}

/** Lists the refusals of fences and of tables. Writes that were only reported come last. */
function refusalsSection({ refusals = [], table_refusals: tableRefusals = [] }) {
  const all = [...refusals, ...tableRefusals.filter(({ at }) => isRecent(at))];
  all.sort((a, b) => (a.source === 'report') - (b.source === 'report') || newestFirst(a, b));
  const row = (refusal) => refusals.includes(refusal) ? refusalRow(refusal) : tableRefusalRow(refusal);
  return listSection({
    list: 'troubles', title: 'Refused writes', summary: 'in the last 24 hours',
    legend: 'The newest of each fence and table',
    rows: all.slice(0, view.limit).map(row), hasMore: all.length >= view.limit,
  });
}

function troubleRow({ fence, trouble, at, ...lease }) {
  const state = badge('warn', TROUBLES[trouble] ?? trouble);
  return fenceRow(fence, state, leaseEndText({ ...lease, outcome: trouble }), incidentTime(at));
}

function troublesSection({ troubled_leases: troubles = [], jobs }) {
  const hasMore = troubles.length === view.limit;
  const isShownAsJob = ({ fence, trouble }) =>
    !view.list && !hasMore && jobs?.some((job) => job.fence === fence && job.last_outcome === trouble);
  return listSection({
    list: 'troubles', title: 'Failed and lost leases', summary: 'in the last 24 hours',
    rows: troubles.filter((trouble) => !isShownAsJob(trouble)).map(troubleRow), hasMore,
  });
}
