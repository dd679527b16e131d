// Refused writes and lost leases, each with the end of the lease that explains it.

const TROUBLE_PERIOD = 24 * 3600 * 1000;
const TROUBLES = {
  failed: 'failed', expired: 'lease expired', forced: 'forced release', refused: 'write refused',
};

/** The troubles on the page with their causes, which are requested only once. */
let explainedTroubles = new Map();

/** Adds the fence's newest refused write, and the lease that it or the trouble belongs to. */
async function explainTrouble(trouble) {
  const { fence } = trouble;
  const { rejections } = (await get('/v1/rejections', { fence, limit: 1 })).body;
  const refusal = rejections.find(({ at }) => gatewayClock() - new Date(at) < TROUBLE_PERIOD);
  const { history } = (await get(fencePath(fence) + '/history')).body;
  const isRefused = ({ number }) => refusal?.reason === 'stale' && number === refusal.presented;
  const hasEndedSo = ({ outcome }) => outcome === trouble.trouble;
  const lease = history.find(trouble.trouble === 'refused' ? isRefused : hasEndedSo);
  return { ...trouble, refusal, lease };
}

async function explainTroubles(troubles) {
  const explained = new Map(), key = (trouble) => JSON.stringify(trouble);
  for (const trouble of troubles) {
    const known = explainedTroubles.get(key(trouble));
    // After an error, the trouble is shown without its cause until the next refresh.
    explained.set(key(trouble), known ?? await explainTrouble(trouble).catch(() => null));
  }
  explainedTroubles = explained;
  return troubles.map((trouble) => explained.get(key(trouble)) ?? trouble);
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

function troubleRow({ fence, trouble, at, refusal, lease }) {
  const isReported = refusal?.source === 'report';
  const state = trouble !== 'refused' ? badge('warn', TROUBLES[trouble] ?? trouble)
    : isReported ? badge('warn', 'write reported') : badge('bad', TROUBLES.refused);
  const write = refusal && [
    refusalText(refusal.reason, refusal.presented, refusal.current, isReported), ...refusalDetails(refusal),
  ].join(' · ');
  const text = lease ? [leaseEndText(lease), detail(write)] : write;
  return fenceRow(fence, state, text, faint(since(at) + ' ago'));
}

function troublesSection(troubles, { jobs }) {
  const isShownAsJob = ({ fence, trouble, refusal }) =>
    !view.list && !refusal && jobs?.some((job) => job.fence === fence && job.last_outcome === trouble);
  return listSection({
    list: 'troubles', title: 'Recent trouble', summary: 'in the last 24 hours',
    rows: troubles.filter((it) => !isShownAsJob(it)).map(troubleRow), hasMore: troubles.length === view.limit,
  });
}

/**
 * Lists all tables, or those that a fence may guard. Any fence may guard a table that has a fence column, or
 * is in optional mode.
 */
function lostProtectionAlerts({ lost_protections: all = [] }, fence = '') {
  const tables = all.filter((lost) => !fence || (lost.fence ?? fence) === fence);
  if (!tables.length) return null;
  const title = tables.length === 1 ? 'A table has lost its protection'
    : `${tables.length} tables have lost their protection`;
  return make('div', { class: 'alert' },
    make('strong', { role: 'alert' }, title),
    make('div', {}, 'Run each statement as the owner of its table. The gateway checks again within a minute.'),
    tables.slice(0, FIRST_ROWS).map(({ table, problem, remedy }) =>
      make('p', {}, make('b', {}, table), ': ' + problem, command(remedy))),
    tables.length > FIRST_ROWS && note('There are more. The command “fencegate migrate” lists all.'));
}
