// Requests to the gateway.

const REQUEST_TIMEOUT = 15000, REFRESH_INTERVAL = 3000;

/** A failing health check takes up to two seconds more, so the page shows an outage within five. */
const HEALTH_INTERVAL = 2000;

/** An answer that is older than this is marked as outdated. */
const MAX_ANSWER_AGE = 4500;

/** The page is at the gateway's root, which a proxy may serve below a path. */
const GATEWAY_URL = location.origin + location.pathname.replace(/\/$/, '');

let clockOffset = 0;

/** The gateway's clock, because the browser's may be wrong. */
const gatewayClock = () => Date.now() + clockOffset;

const pause = (ms) => new Promise((done) => setTimeout(done, ms));
const fencePath = (fence) => '/v1/fences/' + encodeURIComponent(fence);

function send(method, path, query) {
  return fetch(GATEWAY_URL + path + '?' + new URLSearchParams(query), {
    method, headers: headers(), cache: 'no-store', signal: AbortSignal.timeout(REQUEST_TIMEOUT),
  });
}

async function get(path, query = {}) {
  const usedCredential = credential;
  const response = await send('GET', path, query);
  // The header has whole seconds, so following each response would make the clock jump.
  const drift = Date.parse(response.headers.get('Date')) - gatewayClock();
  if (Math.abs(drift) > 2000) clockOffset += drift;
  const body = await response.json();
  if (response.status === 401 && !signIn && usedCredential === credential) rejectCredential(body.detail);
  return { body, status: response.status, error: response.ok ? '' : body.detail || body.status };
}

/** Like Promise.all, for the values of an object. */
async function awaitAll(requests) {
  const entries = Object.entries(requests).map(async ([name, request]) => [name, await request]);
  return Object.fromEntries(await Promise.all(entries));
}

/**
 * Calls `load` regularly while the page is visible. If it is slow twice in a row, it is called less often,
 * with a pause of up to `maxBackoff`. Returns a function that asks for an earlier call.
 */
function poll(load, interval, maxBackoff = 0) {
  let wake;
  (async () => {
    for (let lastTook = 0; ;) {
      const woken = new Promise((done) => { wake = done; }), started = performance.now();
      // An error must not end the polling, or the page would show its last answer for ever.
      if (!document.hidden) await load().catch(reportError);
      const took = performance.now() - started;
      const rest = Math.max(interval - took, Math.min(2 * took, 2 * lastTook, maxBackoff));
      lastTook = took;
      await Promise.all([pause(200), Promise.race([woken, pause(rest)])]);
    }
  })();
  document.addEventListener('visibilitychange', () => wake());
  return () => wake();
}
