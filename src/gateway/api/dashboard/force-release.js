// The button that releases a fence by force, and its confirmation.

/** The fence as it was when the user pressed the button. The request ends this lease, and no later one. */
let leaseToRelease = null;
let releaseWarning = '';

function forceReleaseControls(status) {
  if (leaseToRelease) return confirmationForm(leaseToRelease);
  const isOffered = status.may_force_release && (status.held || status.reserved_for_ms);
  return [
    releaseWarning && problem(releaseWarning),
    isOffered && make('p', {}, make('button', { id: 'force', class: 'bad' }, 'Release by force…')),
  ];
}

function confirmationForm({ label, number }) {
  return make('form', { id: 'confirm-force' },
    make('div', { class: 'question' }, 'End the lease of ', make('b', {}, label || 'a client without a label'),
      ' (token ' + number + ')? Its writes will be refused, but its process may keep running.'),
    make('input', { id: 'reason', required: '', maxlength: 200, placeholder: 'Reason', 'aria-label': 'Reason' }),
    make('button', { class: 'bad' }, 'Release'),
    make('button', { id: 'cancel-force', type: 'button' }, 'Cancel'));
}

/** Returns a warning, or an empty text if the fence was freed. */
async function forceRelease({ fence, number }, reason) {
  const query = new URLSearchParams({ force: true, number, reason });
  try {
    const response = await fetch(fencePath(fence) + '/lease?' + query,
      { method: 'DELETE', headers: headers(), signal: AbortSignal.timeout(REQUEST_TIMEOUT) });
    if (!response.ok) {
      const { type, detail } = await response.json();
      return type.endsWith(':lease-lost') ? 'Nothing was released, because the holder has changed.' : detail;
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
  document.getElementById('reason')?.focus();
}

addEventListener('hashchange', () => {
  leaseToRelease = null;
  releaseWarning = '';
});
addEventListener('click', ({ target }) => {
  if (target.id === 'force') showConfirmation(answers.main.body);
  else if (target.id === 'cancel-force') showConfirmation(null);
});
addEventListener('submit', async ({ target }) => {
  if (target.id !== 'confirm-force') return;
  const lease = leaseToRelease, reason = target.elements.reason.value;
  showConfirmation(null);
  const warning = await forceRelease(lease, reason);
  if (lease.fence === selectedFence) releaseWarning = warning;
  refresh();
});
