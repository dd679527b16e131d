// The strip of a job's scheduled times, oldest first.

/** Marks tell the outcomes apart without colours. */
const TIME_MARKS = { succeeded: '✓', running: '…', failed: '✕', missing: '?' };

function scheduledTimesSection({ body, error }) {
  const frame = (...children) =>
    make('section', { class: 'wide' }, make('header', {}, heading('Scheduled times')), children);
  if (error) return frame(problem(error));
  if (!body.times.length) return null;
  const name = (time) => scheduledText(time.scheduled_for);
  const cell = (time) =>
    make('li', { class: time.outcome, title: name(time) + ': ' + time.outcome }, TIME_MARKS[time.outcome]);
  const list = (outcome, caption) => {
    const names = body.times.filter((time) => time.outcome === outcome).map(name);
    return names.length > 0 && make('div', {}, bad(caption), names.join(', '));
  };
  return frame(make('ol', { class: 'strip' }, body.times.map(cell)),
    make('p', { class: 'small' },
      make('div', { class: 'faint' }, name(body.times[0]) + ' to ' + name(body.times.at(-1))),
      list('failed', 'Failed: '), list('missing', 'Missing: ')));
}
