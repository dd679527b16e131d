// The first page: the start of each list, or one list that the user has chosen.

const LISTS = { '': 'Overview', jobs: 'Jobs', held: 'Held', troubles: 'Trouble', free: 'Free' };
const FIRST_ROWS = 8, MORE_ROWS = 50, MAX_LIMIT = 200;

let view = { list: '', search: '', limit: FIRST_ROWS };

const isListed = (list) => view.list ? view.list === list : list !== 'free' || view.search !== '';

async function loadOverview() {
  const { search, limit } = view;
  const parts = await awaitAll({
    main: get('/v1/troubles', { search, limit }),
    // Even a hidden list shows whether there are any fences.
    free: get('/v1/fences', { search, limit, free: true }),
    served: get('/v1/served'),
  });
  const troubles = isListed('troubles') && !parts.main.error ? parts.main.body.troubles : [];
  return { ...parts, troubles: await explainTroubles(troubles) };
}

/** A card with the rows of a list, unless that is empty or filtered out. */
function listSection({ list, title, summary, legend, rows, hasMore }) {
  if (!isListed(list) || !rows.length && !hasMore) return null;
  const more = view.limit < MAX_LIMIT
    ? make('button', { class: 'more', 'data-more': list }, 'Show more')
    : note('There are more. Search for a part of a name.');
  const header = [heading(title), faint(summary), make('span', { class: 'faint small right' }, legend)];
  return section(header, rows, hasMore && more);
}

function filterBar() {
  const label = 'Search names';
  return make('nav', {},
    Object.entries(LISTS).map(([list, text]) =>
      make('button', { 'data-list': list, 'aria-pressed': view.list === list }, text)),
    make('input', {
      id: 'search', type: 'search', class: 'right', value: view.search, maxlength: 200,
      placeholder: label, 'aria-label': label,
    }));
}

function emptySection(hasFences) {
  const frame = (...children) => make('section', { class: 'empty' }, note(children));
  if (view.search) return frame(`No name in this list contains “${view.search}”.`);
  if (view.list) return frame('This list is empty.');
  if (hasFences) return frame('No lock is held, and no trouble is recorded for the last 24 hours.');
  // Never a real fence: the command would count as a successful run of its job.
  return frame('No lock was acquired yet. This acquires one for a minute:',
    command(`fencegate run example --gateway ${location.origin} -- sleep 60`));
}

function overviewPage({ main, free, served, troubles }) {
  if (!main) return filterBar();
  const error = main.error || free.error;
  if (error) return [filterBar(), problem(error)];
  const sections = [
    jobsSection(main.body), holdersSection(main.body), troublesSection(troubles, main.body),
    freeSection(free.body),
  ];
  return [
    lostProtectionAlerts(main.body),
    filterBar(), sections.some(Boolean) ? sections : emptySection(free.body.fences.length > 0),
    !view.list && !view.search && servedSection('', served),
  ];
}

function changeView(change) {
  view = { ...view, ...change };
  refresh();
}

addEventListener('input', ({ target }) => {
  if (target.id === 'search') changeView({ search: target.value });
});
addEventListener('click', ({ target: { dataset: { list, more } } }) => {
  if (more) changeView({ list: more, limit: Math.min(Math.max(2 * view.limit, MORE_ROWS), MAX_LIMIT) });
  if (list === undefined) return;
  changeView({ list, limit: list ? MORE_ROWS : FIRST_ROWS });
  openPage();
});
