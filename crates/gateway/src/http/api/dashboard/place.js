// The user's place on the first page, which is restored on the way back from a fence.

/** How far the page was scrolled, and the card and the fence of the link that the user followed. */
let savedPlace = null;

// The browser would scroll before the lists are loaded.
history.scrollRestoration = 'manual';

function savePlace(fence) {
  const card = document.activeElement?.closest('section')?.dataset.key;
  savedPlace = fence ? { top: scrollY, card, fence, view } : null;
}

function restorePlace() {
  if (savedPlace?.view === view) {
    const { top, card, fence } = savedPlace;
    scrollTo(0, top);
    // This also scrolls to a row that has moved out of sight meanwhile.
    document.querySelector(`section[data-key="${card}"] a[href="${fenceUrl(fence)}"]`)?.focus();
  }
  savedPlace = null;
}
