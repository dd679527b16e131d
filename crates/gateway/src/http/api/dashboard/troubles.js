// Refused writes, and leases that have ended badly. Each incident has its own row, holder and time.

const TROUBLE_PERIOD = 24 * 3600 * 1000;
const TROUBLES = { failed: 'failed', expired: 'lease expired', forced: 'forced release' };

const isRecent = (at) => answeredAt - new Date(at) < TROUBLE_PERIOD;
const incidentKey = ({ fence, at }) => JSON.stringify([fence, at]);
const historyOf = (incident) => answers.histories.get(incidentKey(incident)) ?? [];

/** Returns the history of the fence of each incident. It is requested only once for an incident. */
async function loadHistories(incidents) {
  const loaded = new Map();
  for (const incident of incidents) {
    const key = incidentKey(incident);
    const load = async () => (await get(fencePath(incident.fence) + '/history')).body.history;
    // After an error, the incident is shown without its holder until the next refresh.
    if (!loaded.has(key)) loaded.set(key, answers.histories?.get(key) ?? await load().catch(() => null));
  }
  return loaded;
}

function leaseEndText(lease) {
  const holder = holderText(lease.label);
  switch (lease.outcome) {
    case 'expired':
      return `The lease of ${holder} expired, because it was not renewed in time`
        + (lease.taken_over_at ? '. Another client took over' : '');
    case 'forced':
      return `The lease of ${holder} was ended by ${lease.forced_by ?? 'an operator'}`
        + (lease.force_reason ? ': ' + lease.force_reason : '');
    case 'failed': return `The work of ${holder} ${outcomeText(lease)}`;
    case 'released': return `The lease of ${holder} had already been released`;
    default: return '';
  }
}

/** Returns the lease whose token was refused, if the history has it. */
function refusedLease(refusal) {
  return refusal.reason === 'stale' && historyOf(refusal).find(({ number }) => number === refusal.presented);
}

function refusalRow(refusal) {
  const isReported = refusal.source === 'report', lease = refusedLease(refusal);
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

function troubleRow({ fence, trouble, at }) {
  const lease = historyOf({ fence, at }).find(({ outcome }) => outcome === trouble);
  const state = badge('warn', TROUBLES[trouble] ?? trouble);
  return fenceRow(fence, state, lease && leaseEndText(lease), incidentTime(at));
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
