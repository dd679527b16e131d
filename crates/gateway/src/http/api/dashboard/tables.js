// Protected tables: their modes, their latest refusal, and what keeps them from refusing a stale write.

const TABLE_MODES = {
  enforce: 'Its protected operations need the current token',
  optional: 'Refuses stale tokens, and accepts writes without a token',
  report: 'Accepts all writes, and reports those that it would refuse',
};
const TABLE_REFUSALS = {
  stale: 'The writer’s token was stale',
  'other-fence': 'The writer’s token belonged to another fence',
  'not-renewed': 'The writer’s lease had not been renewed since the database was restarted',
  missing: 'The writer had no token for it',
  truncate: 'A truncate would have removed the rows of every fence',
};

const refusedTable = ({ table }) => table ?? '(renamed or dropped)';
const tableRefusalReason = ({ reason }) => TABLE_REFUSALS[reason] ?? reason;

function tableRow({ table, fence, column, fence_prefix: prefix = '', mode, operations }, refusal) {
  const guard = fence ? ['fence ', link(fence)]
    : column ? `fence in column ${column}` + (prefix && `, with the prefix ${prefix}`) : 'any fence';
  const state = mode === 'report' ? badge('warn', mode) : badge(TABLE_MODES[mode] ? 'plain' : 'bad', mode);
  const scope = operations ? `, only for ${operations.join(' and ')}` : '';
  const latest = refusal && detail(`Latest refusal at ${time(refusal.at)}. ${tableRefusalReason(refusal)}.`);
  return listRow(table, state, [faint(TABLE_MODES[mode]), latest], [guard, scope]);
}

function tablesSection(overview) {
  const { protected_tables: tables = [], protected_table_count: total = 0 } = overview;
  const row = (it) => tableRow(it, overview.table_refusals?.find(({ table }) => table === it.table));
  return listSection({
    list: 'tables', title: 'Protected tables', summary: counted(total, 'table'),
    legend: 'Checked once a minute', rows: tables.map(row), hasMore: tables.length < total,
  });
}

/** Says which refusals of tables a page may lack, given the limit and the search of its request. */
function tableRefusalsNote(overview, { limit, search }) {
  const { protected_table_count: tables = 0, table_refusals: refusals = [], jobs } = overview;
  // A search hides whether there are other tables. Only Postgres has them, and only Postgres lists jobs.
  return (tables > 0 || refusals.length > 0 || search && jobs) && note(
    'Only the latest refusal of each protected table is kept. The log of Postgres has all.',
    refusals.length === limit && ` Only the newest ${limit} were loaded, so search for an older one.`);
}

/** A table in optional mode cannot name the writer. A job that had lost its lease is likely, but no proof. */
function lostJobsText(fences) {
  return fences.map((fence) => detail('At that time, the job ', link(fence), ' ran with a lost lease.'));
}

function tableRefusalRow(refusal) {
  const { fence, lost_fences: lostFences = [] } = refusal;
  const text =
    [tableRefusalReason(refusal), fence && detail('Fence ', link(fence)), lostJobsText(lostFences)];
  return listRow(refusedTable(refusal), badge('bad', 'write refused'), text, incidentTime(refusal.at));
}

/** The row on the page of a fence, which leads to the table. */
function tableRefusalEntry(refusal) {
  const { table, fence, at } = refusal;
  const name = table ? make('a', { href: viewUrl({ search: table }) }, table) : refusedTable(refusal);
  return entry([bad('Refused by '), name, '. ', tableRefusalReason(refusal)], at,
    [!fence && 'At that time, this job ran with a lost lease']);
}

const NO_TOKEN_ADVICE = 'No write to a protected table has carried its token, so tables in optional mode may '
  + 'accept its stale writes. A driver or a pooler may drop the token: see docs/guide/unchanged-job.md.';

function jobsWithoutTokenSection({ jobs_without_token: jobs = [] }) {
  return listSection({
    list: 'jobs', title: 'Jobs whose token has never arrived', hasMore: jobs.length === view.limit,
    rows: jobs.map((job) => fenceRow(job, badge('warn', 'no token'), faint(NO_TOKEN_ADVICE))),
  });
}

function missingTokenSection({ jobs_without_token: jobs = [] }, fence) {
  return jobs.includes(fence) && section('The token of this job has never arrived', note(NO_TOKEN_ADVICE));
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
  return make('div', { class: 'alert', id: 'lost-protections' },
    make('strong', { role: 'alert' }, title),
    make('div', {},
      'Run each statement as the owner of its table. The gateway checks again within a minute.'),
    tables.slice(0, FIRST_ROWS).map(({ table, problem, remedy }) =>
      make('p', {}, make('b', {}, table), ': ' + problem, command(remedy))),
    tables.length > FIRST_ROWS && note('There are more. The command “fencegate migrate” lists all.'));
}
