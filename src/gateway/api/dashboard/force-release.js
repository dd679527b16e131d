// The button that releases a fence by force, and its confirmation.

/** The fence as it was when the user pressed the button. The request ends this lease, and no later one. */
let leaseToRelease = null;
let releaseWarning = '';

function forceReleaseControls(status) {
  if (leaseToRelease) return confirmationForm(leaseToRelease);
  const button = make('p', {}, make('button', { id: 'force', class: 'bad' }, 'Release by force…'));
  return [
    releaseWarning && make('p', { class: 'warn', role: 'alert' }, releaseWarning),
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

function confirmationForm(lease) {
  const reservation = lease.held ? 'This also ends its reservation. ' : '';
  return make('form', { id: 'confirm-force' },
    make('div', { class: 'question' }, releaseQuestion(lease)),
    lease.reserved_for_ms && make('b', { class: 'question warn' },
      reservation + 'The job can then run again, even if it has already succeeded in this period.'),
    make('input', {
      id: 'reason', required: '', pattern: '.*\\S.*', title: 'The reason must not be blank', maxlength: 200,
      placeholder: 'Reason', 'aria-label': 'Reason',
    }),
    make('button', { class: 'bad' }, 'Release'),
    make('button', { id: 'cancel-force', type: 'button' }, 'Cancel'));
}

/** Returns a warning, or an empty text if the fence was freed. */
async function forceRelease({ fence, number }, reason) {
  try {
    const response = await send('DELETE', fencePath(fence) + '/lease', { force: true, number, reason });
    if (!response.ok) {
      const { type, detail } = await response.json();
      return type.endsWith(':lease-lost') ? 'Nothing was released, because the holder has changed.' : detail;
    }
    if (response.headers.has('Nothing-Released')) {
      return 'Nothing was released, because the fence was already free.';
    }
    const service = response.headers.get('Lock-May-Remain');
    if (!service) return '';
    return 'The token is revoked, but its lock in ' + service + ' may still block other clients. To delete the '
      + 'lock, run “fencegate lease release --force” with the holder’s --store and --locks.';
  } catch {
    return 'The gateway did not respond. See who holds the fence before you try again.';
  }
}

function showConfirmation(lease) {
  leaseToRelease = lease;
  releaseWarning = '';
  render();
  document.getElementById(lease ? 'reason' : 'force')?.focus();
}

addEventListener('hashchange', () => {
  leaseToRelease = null;
  releaseWarning = '';
});
addEventListener('click', ({ target }) => {
  if (target.id === 'force') showConfirmation(answers.main.body);
  else if (target.id === 'cancel-force') showConfirmation(null);
});
addEventListener('keydown', ({ key }) => {
  if (key === 'Escape' && leaseToRelease) showConfirmation(null);
});
addEventListener('submit', async ({ target }) => {
  if (target.id !== 'confirm-force') return;
  const lease = leaseToRelease, reason = target.elements.reason.value.trim();
  showConfirmation(null);
  const warning = await forceRelease(lease, reason);
  if (lease.fence === selectedFence) releaseWarning = warning;
  render();
  refresh();
});
