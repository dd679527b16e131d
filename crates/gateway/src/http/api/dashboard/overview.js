// The first page: the start of each list, or one list that the user has chosen.

const LISTS = {
  '': 'Overview', jobs: 'Jobs', held: 'Held', troubles: 'Trouble', tables: 'Tables', free: 'Free',
};
const FIRST_ROWS = 8, MORE_ROWS = 50, MAX_LIMIT = 200;

let view = viewInUrl();

const searchText = () => view.search.trim();
const isListed = (list) => view.list ? view.list === list : list !== 'free' || searchText() !== '';

function startOfList(list) {
  return { list, limit: list ? MORE_ROWS : FIRST_ROWS };
}

function viewInUrl() {
  const query = new URLSearchParams(location.search), list = query.get('list');
  return { search: query.get('search') ?? '', ...startOfList(Object.hasOwn(LISTS, list) ? list : '') };
}

function viewUrl({ list, search }) {
  const query = new URLSearchParams({ ...list && { list }, ...search && { search } });
  return location.pathname + (query.size ? '?' + query : '');
}

async function loadOverview() {
  const search = searchText(), { limit } = view;
  const parts = await awaitAll({
    main: get('/v1/troubles', { search, limit }),
    // Even a hidden list shows whether there are any fences.
    free: get('/v1/fences', { search, limit, free: true }),
    served: get('/v1/served'),
  });
  return { ...parts, overview: parts.main };
}

/** A card with the rows of a list, unless that is empty or filtered out. */
function listSection({ list, title, summary, legend, rows, hasMore }) {
  if (!isListed(list) || !rows.length && !hasMore) return null;
  const more = view.limit < MAX_LIMIT
    ? make('button', { class: 'more', 'data-more': list }, 'Show more')
    : note('There are more. Search for a part of a name.');
  const header = [faint(summary), make('span', { class: 'faint small right' }, legend)];
  return sectionWithHeader(title, header, rows, hasMore && more);
}

function filterBar() {
  return make('nav', {},
    Object.entries(LISTS).map(([list, text]) =>
      make('button', { 'data-list': list, 'aria-pressed': view.list === list }, text)),
    make('input', {
      id: 'search', type: 'search', class: 'right', value: view.search, maxlength: 200,
      placeholder: 'Name or holder', 'aria-label': 'Search names and holders',
    }));
}

function emptySection(hasFences) {
  const frame = (...children) => make('section', { class: 'empty' }, note(children));
  if (client?.readable.length === 0) {
    return frame('This key may read no fence. Sign in with a key that has the right “read”.');
  }
  if (searchText()) return frame(`No name or holder in this list contains “${searchText()}”.`);
  if (view.list) return frame('This list is empty.');
  if (hasFences) return frame('No lock is held, and no trouble is recorded for the last 24 hours.');
  if (!readsAllFences()) return frame('No lock that this key may read was acquired yet.');
  // Never a real fence: the command would count as a successful run of its job.
  const run = `fencegate run example --gateway ${shellWord(GATEWAY_URL)} -- sleep 60`;
  if (!client) return frame('No lock was acquired yet. This acquires one for a minute:', command(run));
  return frame('No lock was acquired yet. With a key that has the right “lease”, this acquires one:',
    command('FENCEGATE_API_KEY=your-key ' + run));
}

function overviewPage({ main, free, served }) {
  if (!main) return filterBar();
  const error = main.error || free.error;
  if (error) return [filterBar(), problem(error)];
  const sections = [
    refusalsSection(main.body), jobsSection(main.body), jobsWithoutTokenSection(main.body),
    holdersSection(main.body), troublesSection(main.body), freeSection(free.body),
  ];
  const tables = tablesSection(main.body);
  const isEmpty = !sections.some(Boolean) && !(tables && (view.list || searchText()));
  return [
    lostProtectionAlerts(main.body),
    filterBar(), isEmpty ? emptySection(free.body.fences.length > 0) : sections, tables,
    !view.list && !searchText() && servedSection('', served),
    (isListed('troubles') || isListed('tables')) && tableRefusalsNote(main.body, view),
  ];
}

function changeView(change) {
  view = { ...view, ...change };
  // So that a reload keeps the list and the search.
  history.replaceState(null, '', viewUrl(view));
  refresh();
}

// Back may lead to a URL with another list or search.
addEventListener('popstate', () => {
  if (viewUrl(viewInUrl()) !== viewUrl(view)) view = viewInUrl();
});
addEventListener('input', ({ target }) => {
  if (target.id === 'search') changeView({ search: target.value });
});
addEventListener('click', ({ target }) => {
  const { list, more } = target.dataset;
  if (more) {
    // The button may disappear. From the last row, the tab key leads to the new ones.
    target.previousElementSibling.focus({ preventScroll: true });
    changeView({ list: more, limit: Math.min(Math.max(2 * view.limit, MORE_ROWS), MAX_LIMIT) });
  }
  if (list === undefined) return;
  changeView(startOfList(list));
  openPage();
});
