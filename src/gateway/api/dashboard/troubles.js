// Refused writes, and leases that have ended badly. Each incident has its own row, holder and time.

const TROUBLE_PERIOD = 24 * 3600 * 1000;
const TROUBLES = { failed: 'failed', expired: 'lease expired', forced: 'forced release' };

const isRecent = (at) => answeredAt - new Date(at) < TROUBLE_PERIOD;
const troubleTime = (lease) => lease.taken_over_at ?? lease.ended_at;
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

function refusalsSection({ refusals = [], table_refusal: tableRefusal }) {
  return listSection({
    list: 'troubles', title: 'Refused writes', summary: 'in the last 24 hours',
    legend: refusals.length > 0 && 'The newest of each fence',
    rows: [tableRefusalRow(tableRefusal), ...refusals.map(refusalRow)].filter(Boolean),
    hasMore: refusals.length === view.limit,
  });
}

/** Returns a fence's newest lease that has ended badly, even if a refused write has followed it. */
function leaseTrouble(trouble) {
  const history = historyOf(trouble);
  if (trouble.trouble !== 'refused') {
    return { ...trouble, lease: history.find(({ outcome }) => outcome === trouble.trouble) };
  }
  const lease = history.find((it) => TROUBLES[it.outcome] && isRecent(troubleTime(it)));
  return lease && { fence: trouble.fence, trouble: lease.outcome, at: troubleTime(lease), lease };
}

function troubleRow({ fence, trouble, at, lease }) {
  const state = badge('warn', TROUBLES[trouble] ?? trouble);
  return fenceRow(fence, state, lease && leaseEndText(lease), incidentTime(at));
}

function troublesSection({ troubles, jobs }) {
  const hasMore = troubles.length === view.limit;
  const isShownAsJob = ({ fence, trouble }) =>
    !view.list && !hasMore && jobs?.some((job) => job.fence === fence && job.last_outcome === trouble);
  const shown = troubles.map(leaseTrouble).filter((it) => it && !isShownAsJob(it));
  shown.sort((a, b) => new Date(b.at) - new Date(a.at));
  // If all of them are refused writes, the card above has the button for more.
  return shown.length > 0 && listSection({
    list: 'troubles', title: 'Failed and lost leases', summary: 'in the last 24 hours',
    rows: shown.map(troubleRow), hasMore,
  });
}
