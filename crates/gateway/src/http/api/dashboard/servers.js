// Is anything down? This has a request of its own, which also works without the database.

let health = {}, healthCheckedAt = 0, gatewayDownSince = null;

async function loadHealth() {
  const wasDown = downServers().length;
  try {
    health = (await get('/readyz')).body;
    healthCheckedAt = performance.now();
    gatewayDownSince = null;
  } catch {
    gatewayDownSince ??= gatewayClock();
  }
  // Requests were slow during the outage, so the next refresh may be many seconds away.
  if (downServers().length < wasDown) refresh();
  render();
}

function knownServers() {
  if (!gatewayDownSince) return health.servers ?? [];
  return [{
    role: 'gateway', name: location.host, problem: 'this browser gets no answer from it',
    down_since: gatewayDownSince,
    impact: 'This does not affect clients that use another gateway, or the database directly.',
  }];
}

const downServers = () => knownServers().filter((server) => server.problem);
const problemText = (server) => server.needs_migration ? 'is not set up' : 'is down';

function serverBadges() {
  const isOld = performance.now() - healthCheckedAt > MAX_ANSWER_AGE;
  // Green above a page that is empty or outdated would read as "all is well".
  const up = isOld || isLoading() || isOutdated() ? 'plain' : 'good';
  return [
    knownServers().map((server) => server.problem ? badge('bad', `${server.name} ${problemText(server)}`)
      : badge(up, server.name + (isOld ? ' was up' : ' is up'))),
    !gatewayDownSince && health.status === 'draining' && badge('warn', 'the gateway is shutting down'),
  ];
}

function outageAlerts() {
  return downServers().map((server) => make('div', { class: 'alert' },
    make('strong', { role: 'alert' }, `The ${server.role} ${server.name} ${problemText(server)}`),
    make('div', {},
      `Since ${time(server.down_since)} (${since(server.down_since, gatewayClock())}): ${server.problem}`),
    make('div', {}, server.impact)));
}
