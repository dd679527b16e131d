// The button that releases a fence by force, and its confirmation.

/**
 * The open confirmation. Its `lease` is the fence as it was when the user pressed the button: the request
 * ends this lease, and no later one. After a failed request, it also has the typed `reason` and the `error`.
 */
let confirmation = null;
/** The `text` of a warning, and the `holder` that it is about. Null is the holder in the next answer. */
let releaseWarning = null;
/** The fences whose forced release has had no response yet. */
const pendingReleases = new Set();

/** Tells holders apart. A holder without a token leaves the fence's number as it is. */
const holderKey = ({ number, holder_lacks_token: lacksToken }) => lacksToken ? 'after ' + number : number;

function forceReleaseControls(status) {
  if (pendingReleases.has(status.fence)) {
    return make('p', { class: 'warn', role: 'status' }, 'Releasing by force…');
  }
  if (confirmation) return confirmationForm(confirmation);
  const button = make('p', {}, make('button', { id: 'force', class: 'bad' }, 'Release by force…'));
  return [
    releaseWarning && make('p', { class: 'warn', role: 'alert' }, releaseWarning.text),
    (status.held || status.reserved_for_ms) && (status.may_force_release ? button : releaseHint(status)),
  ];
}

/** Tells a user who gets no button how to release the fence. */
function releaseHint({ fence }) {
  const remedy = client ? 'sign in with a key that has the right “admin” on this fence'
    : 'start the gateway with --allow-force-release';
  const name = (fence.startsWith('-') ? '-- ' : '') + shellWord(fence);
  return note(`To release it by force here, ${remedy}. Or run this with the gateway’s --store and --locks:`,
    command('fencegate lease release --force ' + name));
}

function releaseQuestion({ held, label, number, holder_lacks_token: lacksToken }) {
  const holder = make('b', {}, label || 'a client without a label');
  if (!held) return ['End the reservation by ', holder, '?'];
  if (lacksToken) return ['Delete the lock of ', holder, '? It has no token, so it cannot write.'];
  return ['End the lease of ', holder,
    ` (token ${number})? Its writes will be refused, but its process may keep running.`];
}

function confirmationForm({ lease, reason = '', error }) {
  const reservation = lease.held ? 'This also ends its reservation. ' : '';
  return make('form', { id: 'confirm-force' },
    error && make('div', { class: 'question bad', role: 'alert' }, error),
    make('div', { class: 'question' }, releaseQuestion(lease)),
    lease.reserved_for_ms && make('b', { class: 'question warn' },
      reservation + 'The job can then run again, even if it has already succeeded in this period.'),
    make('input', {
      id: 'reason', required: '', pattern: '.*\\S.*', title: 'The reason must not be blank', maxlength: 200,
      placeholder: 'Reason', 'aria-label': 'Reason', value: reason,
    }),
    make('button', { class: 'bad' }, 'Release'),
    make('button', { id: 'cancel-force', type: 'button' }, 'Cancel'));
}

/**
 * Returns the `error` of a request that may be repeated. Otherwise the confirmed lease is over, and there may
 * be a `warning`.
 */
async function forceRelease(lease, reason) {
  const { fence, number } = lease, warn = (text, holder) => ({ warning: { text, holder } });
  try {
    const response = await send('DELETE', fencePath(fence) + '/lease', { force: true, number, reason });
    if (!response.ok) {
      const { type, detail } = await response.json();
      if (!type.endsWith(':lease-lost')) return { error: detail };
      return warn('Nothing was released, because the holder has changed.', null);
    }
    if (response.headers.has('Nothing-Released')) {
      return warn('Nothing was released, because the fence was already free.', holderKey(lease));
    }
    const service = response.headers.get('Lock-May-Remain');
    if (!service) return {};
    return warn(`The token is revoked, but its lock in ${service} may still block other clients. To delete `
      + 'the lock, run “fencegate lease release --force” with the holder’s --store and --locks.',
    holderKey(lease));
  } catch {
    return { error: 'The gateway did not respond. See who holds the fence before you try again.' };
  }
}

/** Drops the warning when the fence has a new holder. */
function dropOutdatedWarning(status) {
  if (!releaseWarning) return;
  releaseWarning.holder ??= holderKey(status);
  if (status.holder && holderKey(status) !== releaseWarning.holder) releaseWarning = null;
}

function resetForceRelease() {
  confirmation = null;
  releaseWarning = null;
}

/** Opens the confirmation, or closes it if that is null. */
function showConfirmation(shown) {
  resetForceRelease();
  confirmation = shown;
  render();
  document.getElementById(shown ? 'reason' : 'force')?.focus();
}

addEventListener('click', ({ target }) => {
  if (target.id === 'force') showConfirmation({ lease: answers.main.body });
  else if (target.id === 'cancel-force') showConfirmation(null);
});
addEventListener('keydown', ({ key }) => {
  if (key === 'Escape' && confirmation) showConfirmation(null);
});
addEventListener('submit', async ({ target }) => {
  if (target.id !== 'confirm-force') return;
  const { lease } = confirmation, reason = target.elements.reason.value.trim(), usedCredential = credential;
  pendingReleases.add(lease.fence);
  showConfirmation(null);
  const { error, warning } = await forceRelease(lease, reason);
  pendingReleases.delete(lease.fence);
  refresh();
  // The user may have moved on meanwhile.
  if (lease.fence !== selectedFence || credential !== usedCredential) return;
  if (error) showConfirmation({ lease, reason, error });
  releaseWarning = warning;
  render();
});
