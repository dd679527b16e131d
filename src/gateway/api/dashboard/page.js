'use strict';
const REFRESH_INTERVAL = 3000, RECONNECT_DELAY = 2000, HEARTBEAT_TIMEOUT = 40000, REQUEST_TIMEOUT = 10000;
const MAX_FENCES = 1000, MAX_ROWS = 25, MAX_REFUSALS = 200;
const MAX_HOLDERS = 100, FIRST_HOLDERS = 8, MAX_TROUBLES = 100, FIRST_TROUBLES = 10;

// The last answers of the gateway, by the part of the page that shows them.
let answers = {}, answeredAt = 0, hasExpired = false, isOutdated = false, isRefreshing = false, isRefreshDue = false;
let events = [], lastEventId = '', connection = new AbortController(), heardAt = 0;
let prefix = '', showsAll = false, copiedCommand = '';
// Kept in memory only: reloading the page forgets it.
let credential = '', signIn = null;

const pause = (ms) => new Promise((done) => setTimeout(done, ms));
const headers = () => credential ? { Authorization: 'Bearer ' + credential } : {};

/** Returns the name of the fence that the page shows, or an empty text if it shows all. */
function selectedFence() {
  try { return decodeURIComponent(location.hash.slice(1)); } catch { return ''; }
}

async function get(path) {
  const response = await fetch(path, { headers: headers(), cache: 'no-store', signal: AbortSignal.timeout(REQUEST_TIMEOUT) });
  const body = await response.json();
  if (response.status === 401 && !signIn) {
    signIn = { error: /\s/.test(credential) ? 'it contains a space' : credential && body.detail };
    credential = '';
  }
  const error = response.ok ? '' : body.detail || body.status;
  return { body, status: response.status, error, date: Date.parse(response.headers.get('Date')) };
}

/** Adds their holders to the first troubled fences, if the list of held fences is too long to have them all. */
async function addHolders({ held, troubles }) {
  if (!held?.body.next || troubles.error) return;
  await Promise.all(troubles.body.troubles.slice(0, FIRST_TROUBLES).map(async (fence) => {
    const { body, error } = await get('/v1/fences/' + encodeURIComponent(fence.fence));
    if (!error) Object.assign(fence, body);
  }));
}

/** Requests all that the page shows. */
async function refresh() {
  if (signIn) return;
  if (isRefreshing) { isRefreshDue = true; return; }
  isRefreshing = true;
  const fence = selectedFence(), name = encodeURIComponent(fence);
  const list = '/v1/fences?limit=' + MAX_FENCES + '&prefix=' + encodeURIComponent(prefix);
  const paths = fence ? {
    health: '/readyz',
    served: '/v1/served',
    fence: '/v1/fences/' + name,
    records: '/v1/fences/' + name + '/records?limit=' + MAX_ROWS,
    times: '/v1/fences/' + name + '/times',
    history: '/v1/fences/' + name + '/history?limit=' + MAX_HOLDERS,
    rejections: '/v1/rejections?limit=' + MAX_REFUSALS + '&fence=' + name,
  } : {
    health: '/readyz',
    served: '/v1/served',
    fences: list,
    held: list + '&held=true',
    troubles: '/v1/troubles?limit=' + MAX_TROUBLES + '&prefix=' + encodeURIComponent(prefix),
    rejections: '/v1/rejections?limit=' + MAX_ROWS,
  };
  try {
    const received = await Promise.all(Object.entries(paths).map(async ([part, path]) => [part, await get(path)]));
    const parts = Object.fromEntries(received);
    await addHolders(parts);
    // The user may have moved on meanwhile.
    if (fence === selectedFence()) {
      answers = parts;
      answeredAt = performance.now();
    }
    isOutdated = false;
  } catch { isOutdated = true; }
  isRefreshing = false;
  render();
  if (isRefreshDue) {
    isRefreshDue = false;
    await pause(200);
    refresh();
  }
}

/** Yields the server-sent events of a response. */
async function* receive(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let text = ''; ;) {
    const { value, done } = await reader.read();
    if (done) return;
    heardAt = performance.now();
    const messages = (text + value).split('\n\n');
    text = messages.pop();
    for (const message of messages) {
      const lines = message.split('\n');
      const field = (name) => lines.find((line) => line.startsWith(name + ': '))?.slice(name.length + 2);
      yield { id: field('id'), kind: field('event'), data: field('data') };
    }
  }
}

/** Listens to events for as long as the page is open. Not an EventSource, which cannot send a credential. */
async function listen() {
  for (;;) {
    const fence = selectedFence(), isFirst = !lastEventId;
    const filter = fence ? 'fence=' + encodeURIComponent(fence) : 'kinds=acquired,released,force-released,lost,refused';
    connection = new AbortController();
    heardAt = performance.now();
    try {
      const resume = isFirst ? {} : { 'Last-Event-ID': lastEventId };
      const response = await fetch('/v1/events?' + filter, { headers: { ...headers(), ...resume }, signal: connection.signal });
      if (response.ok) {
        for await (const { id, kind, data } of receive(response)) {
          if (id) lastEventId = id;
          // With the first id, the page connects again, and gets the events from before it was opened.
          if (isFirst && id) break;
          if (!data) continue;
          events = [{ kind, ...JSON.parse(data) }, ...events].slice(0, MAX_ROWS);
          refresh();
        }
      }
    } catch { /* Connects again below. */ }
    connection.abort();
    if (isFirst && lastEventId) replayEvents();
    else if (fence === selectedFence()) await pause(RECONNECT_DELAY);
    while (signIn) await pause(100);
  }
}

/** Lets the next connection begin with the first event of this run of the gateway. */
function replayEvents() {
  events = [];
  lastEventId = lastEventId.replace(/-.*/, '-0');
  connection.abort();
}

/** Creates an element. Texts become text nodes, so no name or label can add markup. */
function make(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(Infinity).filter(Boolean));
  return element;
}

/** Makes `old` equal to `fresh`. What is equal already stays, with its focus and its selection. */
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName || !fresh.attributes) { old.replaceWith(fresh); return; }
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
  const children = [...fresh.childNodes];
  children.forEach((child, index) => old.childNodes[index] ? update(old.childNodes[index], child) : old.append(child));
  while (old.childNodes.length > children.length) old.lastChild.remove();
}

function duration(ms) {
  if (ms < 1000) return Math.max(0, Math.round(ms)) + ' ms';
  const seconds = Math.floor(ms / 1000), minutes = Math.floor(seconds / 60), hours = Math.floor(minutes / 60);
  return hours ? hours + ' h ' + minutes % 60 + ' min' : minutes ? minutes + ' min ' + seconds % 60 + ' s' : seconds + ' s';
}

/** Returns the time until a lease expires, which was `expiresIn` milliseconds in the last answer. */
function timeLeft(expiresIn) {
  const seconds = Math.ceil((expiresIn - (performance.now() - answeredAt)) / 1000);
  hasExpired ||= seconds <= 0;
  return seconds > 0 ? duration(seconds * 1000) + ' left' : 'expired';
}

function time(at) {
  const date = new Date(at), isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString() : date.toLocaleString([], { dateStyle: 'short', timeStyle: 'short' });
}

const link = (fence) => make('a', { href: '#' + encodeURIComponent(fence) }, make('b', {}, fence));
const note = (...children) => make('p', { class: 'faint' }, ...children);
const problem = (text) => make('p', { class: 'bad' }, text);
const good = (text) => make('span', { class: 'good' }, text);
const bad = (text) => make('span', { class: 'bad' }, text);
const section = (title, ...children) => make('section', {}, make('header', {}, title), ...children);
const heading = (text) => make('h2', {}, text);

function command(text) {
  return make('button', { class: 'command' }, make('code', {}, text),
    make('span', { class: 'faint right' }, copiedCommand === text ? 'Copied' : 'Copy'));
}

/** A row with a text, a time, and details below. */
function entry(text, at, details) {
  return make('div', { class: 'row entry' }, make('span', {}, text), make('span', { class: 'faint number' }, time(at)),
    make('span', { class: 'faint' }, details.filter(Boolean).join(' · ')));
}

const TROUBLES = {
  failed: 'job failed', expired: 'lease expired', forced: 'released by force', refused: 'write refused',
};

/** A row for a fence. If only its trouble is known, `held` is undefined. */
function fenceRow(fence) {
  const { held, trouble } = fence, waiting = fence.waiting ? ', ' + fence.waiting + ' waiting' : '';
  const holder = held ? fence.label || 'a client without a label' : held === false ? 'free' : 'select it to see its holder';
  return make('a', { class: 'row fence', href: '#' + encodeURIComponent(fence.fence) },
    make('span', { class: held ? 'dot held' : trouble ? 'dot troubled' : 'dot' }),
    make('b', {}, fence.fence),
    make('span', { class: held ? 'holder' : 'holder faint' }, holder + waiting,
      fence.scheduled_for && make('div', { class: 'faint small' }, 'for ' + scheduledText(fence.scheduled_for)),
      trouble && make('div', { class: 'bad small' }, (TROUBLES[trouble] ?? trouble) + ', ' + time(fence.at))),
    make('span', { class: 'token number faint' }, fence.number && 'token ' + fence.number),
    make('span', { class: 'left number' },
      held && fence.expires_in_ms !== null && timeLeft(fence.expires_in_ms)));
}

/** Merges lists of fences. The newest troubles come first, but leave room for the held fences. */
function mergeFences(troubles, held, firstNames) {
  const fences = new Map();
  for (const fence of [...troubles.slice(0, FIRST_TROUBLES), ...held, ...troubles, ...firstNames]) {
    fences.set(fence.fence, { ...fence, ...fences.get(fence.fence) });
  }
  return [...fences.values()];
}

/** Any number of free names may sort first, so held and troubled fences have lists of their own. */
function fencesSection({ fences, held, troubles }) {
  const label = 'Name begins with';
  const filter = make('input', { id: 'prefix', type: 'search', placeholder: label, 'aria-label': label });
  const title = (count) =>
    [heading('Fences'), make('span', { class: 'faint' }, count), make('span', { class: 'right' }, filter)];
  const error = fences.error || held.error;
  if (error) return section(title(), problem(error));
  const found = mergeFences(troubles.body.troubles ?? [], held.body.fences, fences.body.fences);
  // Only a complete list of held fences shows that the others are free.
  if (!held.body.next) for (const fence of found) fence.held ??= false;
  if (!found.length && prefix) {
    return section(title(), note('No fence has a name that begins with “' + prefix + '”.'));
  }
  if (!found.length) {
    const text = 'No lock was acquired yet. This acquires one for a minute:';
    // Never a real fence: the command would count as a successful run of its job.
    const example = 'fencegate run example --gateway ' + location.origin + ' -- sleep 60';
    return section(title(), make('p', {}, text, command(example)));
  }
  const shown = showsAll ? found : found.slice(0, MAX_ROWS), heldCount = found.filter((it) => it.held).length;
  const freeCount = found.filter((it) => it.held === false).length;
  const amount = (count, list) => count + (list.body.next ? '+' : '');
  const counts = amount(heldCount, held) + ' held, ' + amount(freeCount, fences) + ' free';
  return section(title(counts),
    troubles.error && problem(troubles.error),
    make('div', { class: 'fences' }, shown.map(fenceRow)),
    shown.length < found.length && make('p', {}, make('button', { id: 'all' }, 'Show all ' + found.length)),
    fences.body.next && note('There are more fences. Type the beginning of a name to see them.'));
}

function fenceSection({ body, status, error }) {
  const title = heading('Lease');
  if (status === 404) return section(title, note('No client ever acquired this lock.'));
  if (error) return section(title, problem(error));
  const { holder, waiting } = body;
  const label = holder && (holder.label || (holder.external ? 'a program without fencegate' : 'a client without a label'));
  const state = !body.lock_service_answers ? 'Unknown: the lock service does not answer'
    : holder ? 'Held by ' + label : body.reserved_for_ms ? 'Reserved for ' + duration(body.reserved_for_ms) : 'Free';
  const expires = typeof holder?.expires_in_ms === 'number' && timeLeft(holder.expires_in_ms) + ', unless it is renewed';
  const fact = (term, value) => value && [make('dt', { class: 'faint' }, term), make('dd', {}, value)];
  return section(title,
    make('div', { class: 'state' }, make('strong', {}, state), make('span', { class: 'number' }, expires)),
    make('dl', {},
      fact(holder ? 'Token' : 'Last token', body.number),
      fact(holder ? 'Since' : 'Granted', body.granted_at && time(body.granted_at)),
      fact('Scheduled for', body.scheduled_for && scheduledText(body.scheduled_for)),
      fact('To', !holder && body.label),
      fact('Waiting', waiting !== null && waiting + (waiting === 1 ? ' client' : ' clients')),
      fact('Lock service', body.lock_service)),
    forceReleaseControls(body));
}

function timelineSection({ history: { body, error, date }, rejections }) {
  const frame = (...children) => make('section', { class: 'wide' },
    make('header', {}, heading('Timeline'), make('span', { class: 'faint small right' },
      'Leases that were released within a second are left out, unless they were jobs.')), children);
  if (error) return frame(problem(error));
  if (!body.history.length) return null;
  const shown = body.history.slice(0, showsAll ? MAX_HOLDERS : FIRST_HOLDERS);
  // The gateway's clock, because the browser's may be wrong.
  const now = date ? date + performance.now() - answeredAt : Date.now();
  return frame(timeline(shown, rejections.body.rejections ?? [], now),
    shown.length < body.history.length
      && make('p', {}, make('button', { id: 'all' }, 'Show ' + body.history.length + ' holders')));
}

function recordsSection({ body, error }) {
  if (error) return section(heading('Records'), problem(error));
  if (!body.records.length) return section(heading('Records'), note('No record is stored under this lock.'));
  const row = (record) => entry(make('b', {}, record.key), record.updated_at, [record.content_type, record.length + ' bytes', 'version ' + record.version]);
  return section(heading('Records'), body.records.map(row), body.next && note('These are the first ' + MAX_ROWS + '.'));
}

/** Says why a token was refused. In report mode the write passed. */
function refusalText(reason, token, current, isReported) {
  const refused = isReported ? ' would be refused' : ' refused';
  if (reason === 'missing') return isReported ? 'Write without a token would be refused' : 'Write without a token';
  if (reason === 'not-renewed') return 'Token ' + token + refused + ', not renewed since the database was restarted';
  if (reason === 'other-fence') return 'Token ' + token + refused + ', it belongs to another fence';
  if (reason !== 'stale') return 'Write' + refused + ': ' + reason;
  return 'Token ' + token + refused + ', ' + (token === current ? 'it was released' : current ? current + ' is current' : 'it is no token of this fence');
}

function rejectionsSection(fence, { body, status, error }) {
  const title = heading('Refused and reported writes');
  if (status === 403) return section(title, note('Your key does not show those of all fences. Choose a fence to see its own.'));
  if (error) return section(title, problem(error));
  const protectedTables = answers.health?.body.store?.name.startsWith('postgres')
    && note('Refusals by protected tables are in the log of Postgres only.');
  if (!body.rejections.length) return section(title, note('None is recorded.'), protectedTables);
  return section(title, body.rejections.slice(0, MAX_ROWS).map((it) => entry(
    [!fence && [link(it.fence), ' '], bad(refusalText(it.reason, it.presented, it.current, it.source === 'report'))], it.at,
    [it.late_ms !== null && duration(it.late_ms) + ' too late', it.table && 'table ' + it.table, it.key && 'key ' + it.key,
      it.source === 'report' && 'accepted in report mode',
      it.client !== 'anonymous' && it.client, it.count > 1 && it.count + ' times'])), protectedTables);
}

function writeText({ table, key, rows, change, function: called }) {
  const bold = (text) => make('b', {}, text), done = change === 'delete' ? ' deleted' : ' written';
  if (called) return ['Function ', bold(called), ' called'];
  if (!table) return ['Record ', bold(key), done];
  const subject = rows === undefined ? ['Row ', bold(key)] : [rows + (rows === 1 ? ' row' : ' rows')];
  return [...subject, ' of ', bold(table), done];
}

/** Lists the tables and functions, or those that a fence may have. */
function servedSection(fence, { body, error }) {
  if (error) return null;
  const isShown = (served) => !fence || !served.fence || served.fence === fence;
  const guard = (served) => served.fence ? ['fence ', link(served.fence)]
    : served.fence_argument ? 'fence in argument ' + served.fence_argument
    : served.fence_column ? 'fence in column ' + served.fence_column : 'protected';
  const line = (kind) => (served) => make('p', {}, kind + ' ', make('b', {}, served.name), ' ',
    make('span', { class: 'faint small' }, guard(served), served.read_only && ', read-only'));
  const lines = [...body.tables.filter(isShown).map(line('Table')), ...body.functions.filter(isShown).map(line('Function'))];
  return lines.length > 0 && section(heading('Served by this gateway'), lines);
}

function eventText(event) {
  switch (event.kind) {
    case 'acquired': return [good('Acquired'), ' by ' + (event.label || 'a client without a label')];
    case 'released': return 'Released';
    case 'force-released': return bad('Released by force');
    case 'lost': return bad('Lease lost, renewed too late');
    case 'refused': return bad(refusalText(event.reason, event.token, event.current));
    case 'written': return writeText(event);
    case 'missed': return 'Earlier events are missing';
    case 'draining': return 'The gateway shuts down';
    default: return event.kind;
  }
}

function eventsSection(fence) {
  if (!events.length) return section(heading('Events'), note('None since this gateway was started. It sees only what passes through it.'));
  return section(heading('Events'), events.map((event) => entry(
    [!fence && event.fence && [link(event.fence), ' '], eventText(event)], event.at || Date.now(),
    [event.kind !== 'refused' && event.token && 'token ' + event.token, event.client !== 'anonymous' && event.client])));
}

function signInSection() {
  return section(heading('Sign in'),
    make('form', { id: 'sign-in' },
      make('input', { id: 'credential', type: 'password', placeholder: 'API key or JWT', 'aria-label': 'API key or JWT', autocomplete: 'current-password' }),
      make('button', {}, 'Sign in')),
    signIn.error && problem('The gateway does not accept this key: ' + signIn.error + '.'),
    make('p', { class: 'faint' }, 'An operator creates a key with:', command('fencegate key new dashboard')));
}

function content(fence) {
  if (signIn) return signInSection();
  const column = (...sections) => make('div', { class: 'column' }, ...sections);
  const refusalsAndEvents = () => column(rejectionsSection(fence, answers.rejections), eventsSection(fence),
    servedSection(fence, answers.served));
  if (fence && answers.fence) {
    const state = column(fenceSection(answers.fence), recordsSection(answers.records));
    const back = make('a', { href: '#', 'aria-label': 'All fences' }, '←');
    const title = make('h2', { class: 'wide title' }, back, ' ', fence);
    return [title, scheduledTimesSection(answers.times), timelineSection(answers), state, refusalsAndEvents()];
  }
  if (!fence && answers.fences) return [fencesSection(answers), refusalsAndEvents()];
  return [];
}

function render() {
  const fence = selectedFence(), { store, lock_service: locks } = answers.health?.body ?? {};
  const server = store && (store.name.startsWith(locks.name) ? store.name : store.name + ', locks in ' + locks.name);
  const problems = isOutdated ? ['The gateway does not answer. This is its last answer.'] : [store?.problem, locks?.problem];
  const isDown = Object.values(answers).some(({ status }) => status >= 500);
  document.title = (fence && fence + ' · ') + 'fencegate';
  update(document.body, make('body', {},
    make('header', {}, make('h1', {}, make('a', { href: '#' }, 'fencegate')), make('span', { class: 'faint' }, server),
      make('span', { class: 'right ' + (isOutdated || isDown ? 'bad' : 'good') },
        isOutdated ? 'not connected' : isDown ? 'not available' : answers.health && !signIn && 'live')),
    [...new Set(problems)].map((text) => text && make('p', { class: 'alert' }, text)),
    make('main', { class: isOutdated ? 'outdated' : '' }, content(fence))));
}

addEventListener('hashchange', () => {
  answers = { health: answers.health };
  showsAll = false;
  prefix = '';
  replayEvents();
  render();
  refresh();
  scrollTo(0, 0);
});
addEventListener('input', ({ target }) => {
  if (target.id !== 'prefix') return;
  prefix = target.value;
  refresh();
});
addEventListener('submit', (event) => {
  event.preventDefault();
  if (event.target.id !== 'sign-in') return;
  credential = document.getElementById('credential').value.trim();
  signIn = null;
  refresh();
});
addEventListener('click', async ({ target }) => {
  if (target.id === 'all') { showsAll = true; render(); }
  const code = target.closest('.command')?.querySelector('code');
  if (!code) return;
  getSelection().selectAllChildren(code);
  // Browsers have a clipboard on HTTPS and on this machine only.
  if (!navigator.clipboard) return;
  await navigator.clipboard.writeText(code.textContent);
  copiedCommand = code.textContent;
  render();
});
document.addEventListener('visibilitychange', () => { if (!document.hidden) refresh(); });
setInterval(() => {
  if (document.hidden) return;
  render();
  if (hasExpired || performance.now() - answeredAt > REFRESH_INTERVAL) refresh();
  hasExpired = false;
  if (performance.now() - heardAt > HEARTBEAT_TIMEOUT) connection.abort();
}, 1000);
refresh();
listen();
