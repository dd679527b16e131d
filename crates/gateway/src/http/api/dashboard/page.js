// Loads and shows the first page, or the page of a fence.

/** The last answers of the gateway, by the part of the page that shows them. */
let answers = {};
/** When they arrived, by the gateway's clock and by the browser's steady one. */
let answeredAt = 0, receivedAt = 0;
/** Why those answers could not be renewed. */
let loadError = '';

/**
 * The fence that those answers are about, or an empty text on the first page. A click changes the URL some
 * time before `hashchange` fires, so the URL may already name another one.
 */
let selectedFence = fenceInUrl();

const isLoading = () => !signIn && !answers.main && !loadError;
const isOutdated = () =>
  !signIn && (loadError || answers.main && performance.now() - receivedAt > MAX_ANSWER_AGE);

function fenceInUrl() {
  try { return decodeURIComponent(location.hash.slice(1)); } catch { return ''; }
}

async function loadPage() {
  if (signIn) return;
  const fence = selectedFence, requestedView = view, usedCredential = credential;
  try {
    const parts = await (fence ? loadFence(fence) : loadOverview());
    // The user may have moved on meanwhile.
    if (fence !== selectedFence || view !== requestedView || credential !== usedCredential) return;
    loadError = parts.main.status >= 500 ? parts.main.error : '';
    if (!loadError) {
      answers = parts;
      answeredAt = gatewayClock();
      receivedAt = performance.now();
      client = parts.overview.body.client ?? client;
      if (fence) dropOutdatedWarning(parts.main.body);
      setTimeout(render, MAX_ANSWER_AGE + 10);
    }
  } catch {
    loadError = 'a request to the gateway has failed';
  }
  render();
  if (selectedFence || !answers.main) return;
  restorePlace();
  loadRefusedLeases();
}

function content(fence) {
  if (signIn) return signInSection();
  return fence ? fencePage(fence, answers) : overviewPage(answers);
}

function outdatedNote() {
  const text = answers.main ? 'Not updated since ' + time(answeredAt) : 'Not loaded';
  const isExplained = knownServers()[0]?.problem;
  return make('p', { class: 'bad notice' },
    isExplained ? text : `${text}: ${loadError || 'waiting for the gateway'}`);
}

function render() {
  const fence = selectedFence, isStale = isOutdated();
  document.title = (fence && fence + ' · ') + 'fencegate';
  updateBody(make('body', {},
    make('header', {}, make('h1', {}, make('a', { href: '#' }, 'fencegate')), faint(health.store?.name),
      make('span', { class: 'servers right' }, serverBadges(), accountControls())),
    make('div', {}, outageAlerts(), isStale && outdatedNote()),
    make('main', { class: isStale ? 'outdated' : '', tabindex: -1 },
      content(fence), isLoading() && note('Loading…')),
    make('footer', { class: 'faint small' },
      `Times are in the zone ${Intl.DateTimeFormat().resolvedOptions().timeZone}.`,
      !readsAllFences() && client.readable.length > 0
        && ` This key may read only ${client.readable.join(', ')}.`)));
}

function openPage() {
  if (!selectedFence && answers.main) savePlace(fenceInUrl());
  selectedFence = fenceInUrl();
  answers = {};
  loadError = '';
  resetForceRelease();
  render();
  refresh();
  scrollTo(0, 0);
}

const refresh = poll(loadPage, REFRESH_INTERVAL, REQUEST_TIMEOUT);
const refreshHealth = poll(loadHealth, HEALTH_INTERVAL);
addEventListener('hashchange', openPage);
addEventListener('submit', (event) => event.preventDefault());
setInterval(() => { if (!document.hidden) render(); }, 1000);
