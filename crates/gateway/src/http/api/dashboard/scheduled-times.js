// The strip of a job's scheduled times, oldest first.

/** Marks tell the outcomes apart without colours. */
const TIME_MARKS = { succeeded: '✓', running: '…', failed: '✕', missing: '?' };

function timesStrip(times, kind = '') {
  return make('ol', { class: 'strip ' + kind }, times.map(({ scheduled_for: at, outcome }) =>
    make('li', { class: outcome, title: scheduledText(at) + ': ' + outcome }, TIME_MARKS[outcome])));
}

function scheduledTimesSection({ body, error }) {
  const frame = (...children) => section('Scheduled times', children);
  if (error) return frame(problem(error));
  if (!body.times.length) return null;
  const name = (time) => scheduledText(time.scheduled_for);
  const list = (outcome, caption) => {
    const names = body.times.filter((time) => time.outcome === outcome).map(name);
    return names.length > 0 && make('div', {}, bad(caption), names.join(', '));
  };
  return frame(timesStrip(body.times),
    make('p', { class: 'small' },
      make('div', { class: 'faint' }, name(body.times[0]) + ' to ' + name(body.times.at(-1))),
      list('failed', 'Failed: '), list('missing', 'Missing: ')));
}
