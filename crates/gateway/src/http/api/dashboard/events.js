// The events on the page of a fence. They are polled like all else: over HTTP/1.1, a browser opens only six
// connections to a server, so the endless streams of six tabs would block all other requests.

/** Refused writes have a card of their own. */
const EVENT_KINDS = 'acquired,released,force-released,lost,written';

function parseEvent(message) {
  const lines = message.split('\n');
  const field = (name) => lines.find((line) => line.startsWith(name + ': ')).slice(name.length + 2);
  return { ...JSON.parse(field('data')), id: field('id'), kind: field('event') };
}

/** Returns the newest events first. The known ones stay, because a proxy may alternate between gateways. */
async function loadEvents(fence, known = []) {
  const response = await send('GET', '/v1/events', { fence, kinds: EVENT_KINDS, limit: MAX_ROWS });
  if (!response.ok) return known;
  const received = (await response.text()).split('\n\n').filter(Boolean).map(parseEvent).reverse();
  const events = [...received, ...known.filter((old) => !received.some(({ id }) => id === old.id))];
  return events.sort(newestFirst).slice(0, MAX_ROWS);
}

function writeText({ table, key, rows, change, function: called }) {
  const bold = (text) => make('b', {}, text), done = change === 'delete' ? ' deleted' : ' written';
  if (called) return ['Function ', bold(called), ' called'];
  if (!table) return ['Record ', bold(key), done];
  const subject = rows === undefined ? ['Row ', bold(key)] : [rows + (rows === 1 ? ' row' : ' rows')];
  return [...subject, ' of ', bold(table), done];
}

function eventText(event) {
  switch (event.kind) {
    case 'acquired': return [good('Acquired'), ' by ' + (event.label || 'a client without a label')];
    case 'released': return 'Released';
    case 'force-released': return bad('Released by force');
    case 'lost': return bad('Lease lost, renewed too late');
    case 'written': return writeText(event);
    default: return event.kind;
  }
}

function eventsSection(events) {
  const row = (event) => entry(eventText(event), event.at, [
    event.token && 'token ' + event.token,
    event.client !== 'anonymous' && event.client,
  ]);
  const legend = make('span', { class: 'faint small right' }, 'Only the newest');
  return events.length > 0 && sectionWithHeader('Events at this gateway', legend, events.map(row));
}
