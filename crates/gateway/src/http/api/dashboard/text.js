// Wording that several parts of the page share.

function duration(ms) {
  if (ms < 1000) return Math.max(0, Math.round(ms)) + ' ms';
  const seconds = Math.floor(ms / 1000), minutes = Math.floor(seconds / 60), hours = Math.floor(minutes / 60);
  const units =
    [[Math.floor(hours / 24), 'd'], [hours % 24, 'h'], [minutes % 60, 'min'], [seconds % 60, 's']];
  const largest = units.findIndex(([amount]) => amount);
  return units.slice(largest, largest + 2).filter(([amount]) => amount).flat().join(' ');
}

/** Returns the time from a moment to the last answer, so that nothing moves while the gateway is silent. */
const since = (at, now = answeredAt) => duration(Math.max(1000, now - new Date(at)));

const newestFirst = (a, b) => new Date(b.at) - new Date(a.at);

function time(at) {
  const date = new Date(at), isToday = date.toDateString() === new Date().toDateString();
  return date.toLocaleString([], { dateStyle: isToday ? undefined : 'short', timeStyle: 'medium' });
}

/** Returns the start and the end of a period, with the date and the time zone. Without an end, it goes on. */
function period(start, end) {
  const clock = { hour: 'numeric', minute: '2-digit', second: '2-digit', timeZoneName: 'short' };
  const dated = { year: 'numeric', month: 'short', day: 'numeric', ...clock };
  const from = new Date(start), to = new Date(end);
  if (!end) return 'Since ' + from.toLocaleString([], dated);
  const isSameDay = from.toDateString() === to.toDateString();
  return from.toLocaleString([], dated) + ' to ' + to.toLocaleString([], isSameDay ? clock : dated);
}

/** Quotes a text for a command line, if that is needed. */
const shellWord = (text) => /^[\w.:@%+/-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;

/** Shortens a scheduled time. It stays in UTC, because a job's date is its midnight there. */
const scheduledText = (at) => at.replace('T00:00:00Z', '').replace('T', ' ').replace('Z', ' UTC');

const counted = (count, noun) => count.toLocaleString('en') + ' ' + noun + (count === 1 ? '' : 's');

/** A run can also fail although its command exits with 0, for example if it has not called `complete`. */
const failureText = (exitCode) => exitCode ? 'failed with exit code ' + exitCode : 'failed';

function holderText(label) {
  const characters = [...label || 'a client without a label'];
  return characters.slice(0, 60).join('') + (characters.length > 60 ? '…' : '');
}

/** Says why a token was refused. In report mode the write passed. */
function refusalText(reason, token, current, isReported) {
  const refused = isReported ? ' would be refused' : ' refused';
  if (reason === 'missing') return isReported ? 'Write without a token would be refused' : 'Write without a token';
  if (reason === 'not-renewed') return 'Token ' + token + refused + ', not renewed since the database was restarted';
  if (reason === 'other-fence') return 'Token ' + token + refused + ', it belongs to another fence';
  if (reason !== 'stale') return 'Write' + refused + ': ' + reason;
  return 'Token ' + token + refused + ', ' + (token === current ? 'it was released' : current ? current + ' is current' : 'it is no token of this fence');
}

function refusalDetails({ late_ms: late, table, key, source, client, count }) {
  return [
    late !== null && duration(late) + ' too late', table && 'table ' + table, key && 'key ' + key,
    source === 'report' && 'accepted in report mode', client !== 'anonymous' && client && 'from ' + client,
    count > 1 && count + ' times',
  ].filter(Boolean);
}
