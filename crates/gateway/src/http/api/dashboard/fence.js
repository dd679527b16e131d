// The page of one fence.

const MAX_ROWS = 25, MAX_REFUSALS = 200, MAX_TABLES = 100, MAX_HOLDERS = 100, FIRST_HOLDERS = 8;

let showsAll = false;

/** An unknown fence may still have refused writes, or a table. After any other error, that is all to show. */
const isReadable = ({ status, error }) => !error || status === 404;

/**
 * Sends four requests at a time. A browser opens only six connections to a server, and the health check must
 * not queue behind requests that wait for the database.
 */
async function loadFence(fence) {
  const path = fencePath(fence);
  const first = await awaitAll({
    main: get(path),
    served: get('/v1/served'),
    events: loadEvents(fence, answers.events),
    overview: get('/v1/troubles', { prefix: fence, limit: MAX_TABLES }),
  });
  if (!isReadable(first.main)) return first;
  const rest = await awaitAll({
    records: get(path + '/records', { limit: MAX_ROWS }),
    times: get(path + '/times'),
    history: get(path + '/history', { limit: MAX_HOLDERS }),
    rejections: get('/v1/rejections', { fence, limit: MAX_REFUSALS }),
  });
  return { ...first, ...rest };
}

function fenceSection({ body, status }) {
  const title = 'Lease';
  if (status === 404) return section(title, note('No client ever acquired this lock, or it was deleted as idle.'));
  const { holder, waiting, held_for_other_database: isForeign, holder_lacks_token: lacksToken } = body;
  const hasToken = holder && !lacksToken;
  const label = holder && (holder.label || (holder.external ? 'a program without fencegate' : 'a client without a label'));
  const state = !body.lock_service_answers ? 'Unknown: the lock service does not answer'
    : holder ? 'Held by ' + label : body.reserved_for_ms ? 'Reserved for ' + duration(body.reserved_for_ms) : 'Free';
  const expires = typeof holder?.expires_in_ms === 'number'
    && duration(holder.expires_in_ms) + ' left, unless it is renewed';
  const fact = (term, value) => value && [make('dt', { class: 'faint' }, term), make('dd', {}, value)];
  return section(title,
    make('div', { class: 'state' }, make('strong', {}, state), make('span', { class: 'number' }, expires)),
    isForeign && note('This client uses another database, with the same lock service and prefix. '
      + 'Give each database its own prefix in --locks.'),
    make('dl', {},
      fact(hasToken ? 'Token' : 'Last token', body.granted_at && body.number),
      fact(hasToken ? 'Since' : 'Granted',
        body.granted_at && `${time(body.granted_at)}, ${since(body.granted_at)} ago`),
      fact('Scheduled for', body.scheduled_for && scheduledText(body.scheduled_for)),
      fact('To', !holder && body.label),
      fact('Waiting', waiting !== null && waiting + (waiting === 1 ? ' client' : ' clients')),
      fact('Lock service', body.lock_service)),
    !isForeign && forceReleaseControls(body));
}

function timelineSection({ history: { body, error }, rejections }) {
  const frame = (...children) => sectionWithHeader('Timeline', make('span', { class: 'faint small right' },
    'Leases that were released within a second are left out, unless they were jobs.'), children);
  if (error) return frame(problem(error));
  if (!body.history.length) return null;
  const shown = body.history.slice(0, showsAll ? MAX_HOLDERS : FIRST_HOLDERS);
  return frame(timeline(shown, rejections.body.rejections ?? [], answeredAt),
    shown.length < body.history.length
      && make('p', {}, make('button', { id: 'all' }, 'Show ' + body.history.length + ' holders')));
}

function recordsSection({ body, error }) {
  if (error) return section('Records', problem(error));
  if (!body.records.length) return null;
  const row = (record) => entry(make('b', {}, record.key), record.updated_at, [record.content_type, record.length + ' bytes', 'version ' + record.version]);
  return section('Records', body.records.map(row),
    body.next && note('These are the first ' + MAX_ROWS + '.'));
}

function rejectionRow(it) {
  const text = refusalText(it.reason, it.presented, it.current, it.source === 'report');
  return entry(bad(text), it.at, refusalDetails(it));
}

function rejectionsSection(fence, { rejections: { body, error }, overview }) {
  const title = 'Refused and reported writes';
  if (error) return section(title, problem(error));
  const byTables = (overview.body.table_refusals ?? [])
    .filter((refusal) => refusal.fence === fence || refusal.lost_fences?.includes(fence));
  const rows = [...body.rejections.slice(0, MAX_ROWS), ...byTables].sort(newestFirst)
    .map((refusal) => byTables.includes(refusal) ? tableRefusalEntry(refusal) : rejectionRow(refusal));
  return rows.length > 0 && section(title, rows, body.rejections.length > MAX_ROWS && note(
    `Only ${MAX_ROWS} are shown. This lists more:`,
    command(`fencegate rejections --fence=${shellWord(fence)} --limit 1000`)));
}

function fencePage(fence, parts) {
  const back = make('a', { href: '#', 'aria-label': 'All fences' }, '←');
  const column = (...sections) => sections.some(Boolean) && make('div', { class: 'column' }, sections);
  const title = make('h2', { class: 'title' }, back, ' ', fence);
  if (!parts.main) return title;
  if (!isReadable(parts.main)) return [title, section('Lease', problem(parts.main.error))];
  return [
    title, lostProtectionAlerts(parts.overview.body, fence), missingTokenSection(parts.overview.body, fence),
    scheduledTimesSection(parts.times), timelineSection(parts),
    make('div', { class: 'columns', 'data-key': 'columns' },
      column(fenceSection(parts.main), recordsSection(parts.records)),
      column(rejectionsSection(fence, parts), eventsSection(parts.events),
        servedSection(fence, parts.served))),
    tableRefusalsNote(parts.overview.body, { limit: MAX_TABLES }),
  ];
}

addEventListener('hashchange', () => { showsAll = false; });
addEventListener('click', ({ target }) => {
  if (target.id !== 'all') return;
  showsAll = true;
  render();
});
