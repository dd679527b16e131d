// Signing in and out. The credential outlasts a reload, and is forgotten with the browser's tab.

/** Each gateway below the paths of one host has its own. */
const CREDENTIAL_KEY = 'fencegate-credential ' + GATEWAY_URL;

let credential = '';
/** Null, unless the page asks for a credential. */
let signIn = null;
/** The name of the credential and the fences that it may read, once the gateway has said so. */
let client = null;

try {
  credential = sessionStorage.getItem(CREDENTIAL_KEY) ?? '';
} catch { /* The browser blocks storage. */ }

const headers = () => credential ? { Authorization: 'Bearer ' + credential } : {};

function setCredential(value) {
  credential = value;
  client = null;
  try {
    sessionStorage.setItem(CREDENTIAL_KEY, value);
  } catch { /* It then lasts until the next reload. */ }
}

function askForCredential(error) {
  signIn = { error };
  setCredential('');
  render();
  document.getElementById('credential').focus();
}

function rejectCredential(reason) {
  askForCredential(credential && `The gateway does not accept this key: ${reason}.`);
}

const readsAllFences = () => !client || client.readable.includes('*');

function accountControls() {
  return [
    client && make('span', { class: 'faint small' }, 'Signed in as ', make('b', {}, client.name)),
    credential && make('button', { id: 'sign-out', class: 'small' }, 'Sign out'),
  ];
}

function signInSection() {
  return section('Sign in',
    make('form', { id: 'sign-in' },
      make('input', { id: 'credential', type: 'password', placeholder: 'API key or JWT', 'aria-label': 'API key or JWT', autocomplete: 'current-password' }),
      make('button', {}, 'Sign in')),
    signIn.error && problem(signIn.error),
    note('An operator creates a key that can only read with:',
      command('fencegate key new dashboard --read-only')));
}

addEventListener('submit', ({ target }) => {
  if (target.id !== 'sign-in') return;
  signIn = null;
  setCredential(target.elements.credential.value.trim());
  if (!credential) askForCredential('Enter an API key or a JWT.');
  // A browser does not send such a header, so the gateway could not reject it.
  if (/[^!-~]/.test(credential)) rejectCredential('it contains a space or a special character');
  refreshHealth();
  openPage();
});
addEventListener('click', ({ target }) => {
  if (target.id !== 'sign-out') return;
  setCredential('');
  location.reload();
});
