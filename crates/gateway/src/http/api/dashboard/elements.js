// Creates the elements of the page.

/** Creates an element. Texts become text nodes, so no name or label can add markup. */
function make(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(Infinity).filter(Boolean));
  return element;
}

const fenceUrl = (fence) => '#' + encodeURIComponent(fence);
const link = (fence) => make('a', { href: fenceUrl(fence) }, shortName(fence));
const note = (...children) => make('p', { class: 'faint' }, ...children);
const problem = (text) => make('p', { class: 'bad' }, text);
const good = (text) => make('span', { class: 'good' }, text);
const bad = (text) => make('span', { class: 'bad' }, text);
const faint = (...children) => make('span', { class: 'faint' }, children);
const detail = (...children) => make('div', { class: 'faint small' }, children);
const badge = (kind, text) => make('span', { class: 'badge ' + kind }, text);
const section = (title, ...children) => sectionWithHeader(title, [], children);

/** A card. It takes the focus from a row or a button that disappears. */
function sectionWithHeader(title, header, ...children) {
  return make('section', { 'data-key': title, tabindex: -1, 'aria-label': title },
    make('header', {}, make('h2', {}, title), header), children);
}

/** A name that loses its middle if it does not fit, because long names often differ only at their end. */
function shortName(name) {
  const characters = [...name], end = characters.length > 24 ? characters.splice(-10).join('') : '';
  return make('b', { class: 'name', title: name },
    make('span', {}, characters.join('')), end && make('span', {}, end));
}

const rowCells = (name, ...cells) => [shortName(name), cells.map((cell) => make('div', {}, cell))];

/** A row of a list that is about no single fence. */
function listRow(name, state, text, extra) {
  return make('div', { class: 'row listed', 'data-key': name, tabindex: -1 },
    rowCells(name, state, text, extra));
}

/** A row of a list, which leads to the page of its fence. */
function fenceRow(fence, state, text, extra) {
  return make('a', { class: 'row listed', 'data-key': fence, href: fenceUrl(fence) },
    rowCells(fence, state, text, extra));
}

const incidentTime = (at) => faint(since(at) + ' ago, at ', make('time', { datetime: at }, time(at)));

/** A row with a text, a time, and details below. */
function entry(text, at, details) {
  return make('div', { class: 'row entry' }, make('span', {}, text), make('span', { class: 'faint number' }, time(at)),
    make('span', { class: 'faint' }, details.filter(Boolean).join(' · ')));
}

let copiedCommand = '';

function command(text) {
  return make('button', { class: 'command' }, make('code', {}, text),
    make('span', { class: 'faint right' }, copiedCommand === text ? 'Copied' : 'Copy'));
}

addEventListener('click', async ({ target }) => {
  const code = target.closest('.command')?.querySelector('code');
  if (!code) return;
  getSelection().selectAllChildren(code);
  // Browsers have a clipboard on HTTPS and on this machine only.
  if (!navigator.clipboard) return;
  await navigator.clipboard.writeText(code.textContent);
  copiedCommand = code.textContent;
  render();
});
