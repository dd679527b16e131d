// The live events on the page of a fence.

const RECONNECT_DELAY = 2000, HEARTBEAT_TIMEOUT = 40000;

let events = [], lastEventId = '', connection = new AbortController(), heardAt = 0;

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
    while (signIn || !selectedFence) await pause(100);
    const fence = selectedFence, isFirst = !lastEventId;
    connection = new AbortController();
    heardAt = performance.now();
    try {
      const resume = isFirst ? {} : { 'Last-Event-ID': lastEventId };
      const response = await fetch('/v1/events?fence=' + encodeURIComponent(fence),
        { headers: { ...headers(), ...resume }, signal: connection.signal });
      if (response.ok) {
        for await (const { id, kind, data } of receive(response)) {
          if (id) lastEventId = id;
          // With the first id, the page connects again, and gets the events from before it was opened.
          if (isFirst && id) break;
          if (!data) continue;
          // Refused writes have a card of their own.
          if (kind !== 'refused') events = [{ kind, ...JSON.parse(data) }, ...events].slice(0, MAX_ROWS);
          refresh();
        }
      }
    } catch { /* Connects again below. */ }
    connection.abort();
    if (isFirst && lastEventId) replayEvents();
    else if (fence === selectedFence) await pause(RECONNECT_DELAY);
  }
}

/** Lets the next connection begin with the first event of this run of the gateway. */
function replayEvents() {
  events = [];
  lastEventId = lastEventId.replace(/-.*/, '-0');
  connection.abort();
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
    case 'missed': return 'Earlier events are missing';
    case 'draining': return 'The gateway shuts down';
    default: return event.kind;
  }
}

function eventsSection() {
  const row = (event) => entry(eventText(event), event.at || Date.now(), [
    event.token && 'token ' + event.token,
    event.client !== 'anonymous' && event.client,
  ]);
  return events.length > 0 && section(heading('Events at this gateway'), events.map(row));
}

setInterval(() => { if (performance.now() - heardAt > HEARTBEAT_TIMEOUT) connection.abort(); }, 1000);
