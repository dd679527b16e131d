// Loads and shows the first page, or the page of a fence.

/** The last answers of the gateway, by the part of the page that shows them. */
let answers = {}, answeredAt = 0;
/** Why those answers could not be renewed. */
let loadError = '';

/**
 * The fence that those answers are about, or an empty text on the first page. A click changes the URL some
 * time before `hashchange` fires, so the URL may already name another one.
 */
let selectedFence = fenceInUrl();

const isLoading = () => !signIn && !answers.main && !loadError;

function fenceInUrl() {
  try { return decodeURIComponent(location.hash.slice(1)); } catch { return ''; }
}

async function loadPage() {
  if (signIn) return;
  const fence = selectedFence, requestedView = view;
  try {
    const parts = await (fence ? loadFence(fence) : loadOverview());
    // The user may have moved on meanwhile.
    if (fence !== selectedFence || view !== requestedView) return;
    loadError = parts.main.status >= 500 ? parts.main.error : '';
    if (!loadError) {
      answers = parts;
      answeredAt = gatewayClock();
    }
  } catch {
    loadError = 'a request to the gateway has failed';
  }
  render();
}

function content(fence) {
  if (signIn) return signInSection();
  return fence ? fencePage(fence, answers) : overviewPage(answers);
}

function outdatedNote() {
  const text = answers.main ? 'Not updated since ' + time(answeredAt) : 'Not loaded';
  const isExplained = knownServers()[0]?.problem;
  return problem(isExplained ? text : `${text}: ${loadError}`);
}

function render() {
  const fence = selectedFence, isOutdated = loadError && !signIn;
  const hasProtectedTables = !signIn && health.servers?.[0].name === 'postgres';
  document.title = (fence && fence + ' · ') + 'fencegate';
  // The body always has the same children, so that an alert does not take the focus from an input.
  update(document.body, make('body', {},
    make('header', {}, make('h1', {}, make('a', { href: '#' }, 'fencegate')), faint(health.store?.name),
      make('span', { class: 'servers right' }, serverBadges(), signOutButton())),
    make('div', {}, outageAlerts(), isOutdated && outdatedNote()),
    make('main', { class: isOutdated ? 'outdated' : '' }, content(fence), isLoading() && note('Loading…')),
    make('footer', { class: 'faint small' },
      hasProtectedTables && 'Not shown here: writes in plain SQL that a protected table has refused. '
        + 'They are only in the log of Postgres.')));
}

function openPage() {
  selectedFence = fenceInUrl();
  answers = {};
  loadError = '';
  replayEvents();
  render();
  refresh();
  scrollTo(0, 0);
}

const refresh = poll(loadPage), refreshHealth = poll(loadHealth);
addEventListener('hashchange', openPage);
addEventListener('submit', (event) => event.preventDefault());
setInterval(() => { if (!document.hidden) render(); }, 1000);
listen();
