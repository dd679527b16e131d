// The tables and functions that the gateway serves.

/** Lists the tables and functions, or those that a fence may have. */
function servedSection(fence, { body, error }) {
  if (error) return null;
  const isShown = (served) => !fence
    || (served.fence ? served.fence === fence : fence.startsWith(served.fence_prefix ?? ''));
  const prefix = (served) => served.fence_prefix && [', with the prefix ', make('b', {}, served.fence_prefix)];
  const guard = (served) => served.fence ? ['fence ', link(served.fence)]
    : served.fence_argument ? 'fence in argument ' + served.fence_argument
    : served.fence_column ? 'fence in column ' + served.fence_column : 'protected';
  const line = (kind) => (served) => make('p', {}, kind + ' ', make('b', {}, served.name), ' ',
    make('span', { class: 'faint small' }, guard(served), prefix(served), served.read_only && ', read-only'));
  const lines = [...body.tables.filter(isShown).map(line('Table')), ...body.functions.filter(isShown).map(line('Function'))];
  return lines.length > 0 && section('Served by this gateway', lines);
}
