// The timeline of a fence: a row for each holder, newest first, on one axis of time. It is drawn in SVG,
// because the page's policy allows no style attributes.

/** Creates an SVG element. The tooltip becomes a text node, so no label can add markup. */
function shape(tag, attributes, tooltip, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  if (tooltip) element.append(shape('title', {}, '', tooltip));
  element.append(...children.flat().filter(Boolean));
  return element;
}

function outcomeText({ outcome, job, exit_code: exitCode, taken_over_at: takenOverAt }) {
  if (outcome === 'released' && job) return 'succeeded';
  if (outcome === 'failed') return failureText(exitCode);
  if (outcome === 'expired' && takenOverAt) return 'expired, taken over';
  return outcome === 'forced' ? 'released by force' : outcome;
}

/** Returns the first and the last moment that the rows show, and `x`, which places a moment between them. */
function timeAxis(rows, now) {
  const moments = rows.flatMap(({ holder, refusals }) => [
    ...holder ? [holder.granted_at, holder.ended_at ?? now, holder.taken_over_at] : [],
    ...refusals.map((refusal) => refusal.at),
  ]).filter(Boolean).map((at) => +new Date(at));
  const first = Math.min(...moments), last = Math.max(...moments, first + 1000);
  const percent = (at) => 100 * (new Date(at) - first) / (last - first);
  return { first, last, x: (at) => percent(at).toFixed(2) + '%' };
}

/** Returns the holders with their refused writes, and a last row for the writes of other tokens. */
function timelineRows(holders, rejections) {
  const rows = holders.map((holder) => ({ holder, refusals: [] })), others = { refusals: [] };
  const begin = new Date(holders.at(-1).granted_at);
  for (const refusal of rejections.filter(({ at }) => new Date(at) >= begin)) {
    // A token of another fence may have the number of a holder of this one.
    const number = refusal.reason === 'other-fence' ? null : refusal.presented;
    (rows.find(({ holder }) => holder.number === number) ?? others).refusals.push(refusal);
  }
  return others.refusals.length ? [...rows, others] : rows;
}

function holderBar(holder, { x }, now) {
  const end = holder.ended_at ?? now, takeover = holder.taken_over_at;
  const span = (kind, from, to, tooltip) =>
    shape('line', { class: kind, x1: x(from), x2: x(to), y1: '50%', y2: '50%' }, tooltip);
  return [
    takeover && span('overdue', end, takeover, 'Expired, and not yet taken over'),
    span('bar ' + holder.outcome, holder.granted_at, end),
    // It reaches up to the row of the next holder.
    takeover && shape('line', { class: 'takeover', x1: x(takeover), x2: x(takeover), y1: '-50%', y2: '50%' },
      'Taken over at ' + time(takeover)),
  ];
}

function refusalMark({ at, reason, presented, current, source, count }, { x }) {
  const text = refusalText(reason, presented, current, source === 'report');
  const tooltip = text + ', at ' + time(at) + (count > 1 ? ', ' + count + ' times' : '');
  return shape('svg', { class: 'refusal', x: x(at), y: '50%' }, tooltip,
    shape('path', { d: 'M-5-5L5 5M-5 5L5-5' }));
}

function holderDetails(holder) {
  const { forced_by: forcedBy, force_reason: reason, taken_over_at: takenOverAt } = holder;
  // An expired lease keeps its outcome. So does a job with `once`, if only its reservation is ended.
  const action = holder.outcome === 'expired' ? 'Forced after its expiry'
    : holder.outcome === 'forced' || holder.scheduled_for ? 'Forced' : 'Reservation ended';
  return make('div', { class: 'wide faint small' },
    period(holder.granted_at, holder.ended_at), takenOverAt && ', taken over at ' + time(takenOverAt),
    forcedBy && make('div', {}, `${action} by ${forcedBy}` + (reason ? ': ' + reason : '')));
}

function timelineRow({ holder, refusals }, axis, now) {
  const count = refusals.reduce((sum, refusal) => sum + refusal.count, 0);
  const isReported = refusals.every(({ source }) => source === 'report');
  const writes = count + (count === 1 ? ' write ' : ' writes ') + (isReported ? 'reported' : 'refused');
  const length = holder && duration(new Date(holder.ended_at ?? now) - new Date(holder.granted_at));
  const caption = (first, second) =>
    make('span', {}, make('div', {}, first), make('div', { class: 'faint small' }, second));
  return make('div', { class: 'row holding' },
    holder
      ? caption(make('b', {}, holder.label || 'a client without a label'),
        (holder.scheduled_for ? 'for ' + scheduledText(holder.scheduled_for) + ' · ' : '') + 'token ' + holder.number)
      : caption('other writers'),
    shape('svg', { class: 'track' }, '',
      holder && holderBar(holder, axis, now), refusals.map((refusal) => refusalMark(refusal, axis))),
    caption(holder && make('span', { class: 'outcome ' + holder.outcome }, outcomeText(holder)),
      [length, length && count > 0 && ' · ', count > 0 && bad(writes)]),
    holder && holderDetails(holder));
}

/** Returns the rows and the axis for these holders, of which there is at least one. */
function timeline(holders, rejections, clock) {
  // The clock may be a little behind that of the database.
  const moments = [holders[0].granted_at, ...rejections.map(({ at }) => at)];
  const now = Math.max(clock, ...moments.map(Date.parse));
  const rows = timelineRows(holders, rejections), axis = timeAxis(rows, now);
  const ticks = [axis.first, (axis.first + axis.last) / 2, axis.last];
  return [
    rows.map((row) => timelineRow(row, axis, now)),
    make('div', { class: 'row holding' },
      make('div', { class: 'axis faint small number' }, ticks.map((at) => make('span', {}, time(at))))),
  ];
}
