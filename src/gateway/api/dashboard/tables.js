// Protected tables: their modes, their latest refusal, and what keeps them from refusing a stale write.

const TABLE_MODES = {
  enforce: 'Its protected operations need the current token',
  optional: 'Refuses stale tokens, and accepts writes without a token',
  report: 'Accepts all writes, and reports those that it would refuse',
};
const TABLE_REFUSALS = {
  stale: 'The writer’s token was stale, or of another fence',
  'not-renewed': 'The writer’s lease had not been renewed since the database was restarted',
  missing: 'The writer had no token for it',
  truncate: 'A truncate would have removed the rows of every fence',
};

function tableRow({ table, fence, column, fence_prefix: prefix = '', mode, operations }) {
  const guard = fence ? ['fence ', link(fence)]
    : column ? `fence in column ${column}` + (prefix && `, with the prefix ${prefix}`) : 'any fence';
  const state = mode === 'report' ? badge('warn', mode) : badge(TABLE_MODES[mode] ? 'plain' : 'bad', mode);
  const scope = operations ? `, only for ${operations.join(' and ')}` : '';
  return listRow(table, state, faint(TABLE_MODES[mode]), [guard, scope]);
}

function tablesSection({ protected_tables: tables = [], protected_table_count: total = 0 }) {
  return listSection({
    list: 'tables', title: 'Protected tables', summary: counted(total, 'table'),
    legend: 'Checked once a minute', rows: tables.map(tableRow), hasMore: tables.length < total,
  });
}

/** Tells that a list may lack the refusals of tables, because a later one of another table replaces them. */
function tableRefusalsNote({ protected_table_count: tables = 0 }) {
  return tables > 0 && note(
    'Of the writes that protected tables refuse, only the latest in the whole database is kept. '
    + 'The log of Postgres has all.');
}

function tableRefusalText({ reason }) {
  return [TABLE_REFUSALS[reason] ?? reason, detail('The latest refusal by a protected table.')];
}

/** Returns the row for the latest refusal, if it is recent and matches the search. */
function tableRefusalRow(refusal) {
  if (!refusal || !isRecent(refusal.at)) return null;
  const { table, fence, at } = refusal, search = searchText().toLowerCase();
  if (![table, fence].some((name) => (name ?? '').toLowerCase().includes(search))) return null;
  const name = table ?? '(renamed or dropped)';
  return listRow(name, badge('bad', 'write refused'), tableRefusalText(refusal), incidentTime(at));
}

const NO_TOKEN_ADVICE = 'No write to a protected table has carried its token, so tables in optional mode may '
  + 'accept its stale writes. A driver or a pooler may drop the token: see docs/unchanged-job.md.';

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
