// Changes the page into a newly rendered one. What stays keeps its focus, its selection and its typed text.

/** An element with a key is only ever updated from one with the same key, wherever that has moved. */
const keyOf = (node) => node.nodeName + ' ' + (node.id || node.dataset?.key || '');

function updateChildren(old, fresh) {
  const unused = new Map();
  for (const node of old.childNodes) unused.set(keyOf(node), [...unused.get(keyOf(node)) ?? [], node]);
  const children = [...fresh.childNodes].map((child) => {
    const match = unused.get(keyOf(child))?.shift();
    if (match) updateNode(match, child);
    return match ?? child;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  children.forEach((child, index) => {
    if (old.childNodes[index] !== child) old.insertBefore(child, old.childNodes[index] ?? null);
  });
}

function updateNode(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (!fresh.attributes) {
    old.nodeValue = fresh.nodeValue;
    return;
  }
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
  updateChildren(old, fresh);
}

function updateBody(fresh) {
  const focused = document.activeElement;
  // An element loses the focus if it moves. If it is gone, its card gets the focus, and never another row.
  const heirs = [focused, focused?.closest('section'), focused?.closest('main')];
  updateNode(document.body, fresh);
  if (document.activeElement === focused) return;
  heirs.find((heir) => heir?.isConnected)?.focus({ preventScroll: true });
}
