// Creates and updates the elements of the page.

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

const fenceUrl = (fence) => '#' + encodeURIComponent(fence);
const link = (fence) => make('a', { href: fenceUrl(fence) }, shortName(fence));
const note = (...children) => make('p', { class: 'faint' }, ...children);
const problem = (text) => make('p', { class: 'bad' }, text);
const good = (text) => make('span', { class: 'good' }, text);
const bad = (text) => make('span', { class: 'bad' }, text);
const faint = (...children) => make('span', { class: 'faint' }, children);
const detail = (...children) => make('div', { class: 'faint small' }, children);
const badge = (kind, text) => make('span', { class: 'badge ' + kind }, text);
const section = (title, ...children) => make('section', {}, make('header', {}, title), ...children);
const heading = (text) => make('h2', {}, text);

/** A name that loses its middle if it does not fit, because long names often differ only at their end. */
function shortName(name) {
  const characters = [...name], end = characters.length > 24 ? characters.splice(-10).join('') : '';
  return make('b', { class: 'name', title: name },
    make('span', {}, characters.join('')), end && make('span', {}, end));
}

/** A row of a list, which leads to the page of its fence. */
function fenceRow(fence, state, text, extra) {
  return make('a', { class: 'row listed', href: fenceUrl(fence) },
    shortName(fence), make('div', {}, state), make('div', {}, text), make('div', {}, extra));
}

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
