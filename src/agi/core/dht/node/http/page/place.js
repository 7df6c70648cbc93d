// What the address and the history entry hold: the view with its options, and the scroll position.

const SAVE_MS = 100, RESTORE_MS = 8000;

/** The view that the address holds, as #VIEW/SUBJECT?OPTIONS. The subject is a key, a prefix or a queue. */
export function place() {
  const [, view, subject = "", options] = location.hash.match(/^#?([^/?]*)(?:\/([^?]*))?(.*)$/);
  try {
    return { view, subject: decodeURIComponent(subject), options: new URLSearchParams(options) };
  } catch {
    return { view, subject, options: new URLSearchParams(options) };
  }
}

export function address(view, subject = "", options = {}) {
  const query = `${new URLSearchParams(options)}`;
  return `#${view}${subject && `/${encodeURIComponent(subject)}`}${query && `?${query}`}`;
}

/** Goes to an address. Unlike a link, it keeps the focus and the view's state. */
export function go(...parts) {
  if (address(...parts) !== location.hash) {
    saveScroll();
    history.pushState({ scroll: scrollY }, "", address(...parts));
  }
  dispatchEvent(new Event("moved"));
}

/** Sets one option of the view, without a new history entry. */
export function setOption(name, value) {
  const { view, subject, options } = place();
  options.set(name, value);
  history.replaceState(history.state, "", address(view, subject, options));
}

let restoring = null, saving = 0;

function saveScroll() {
  clearTimeout(saving);
  if (!restoring) history.replaceState({ scroll: scrollY }, "");
}

function stopRestoring() {
  restoring?.observer.disconnect();
  clearTimeout(restoring?.timer);
  restoring = null;
}

/** Returns to the history entry's position while the view's data arrive. The browser would try it on the empty view. */
function restoreScroll() {
  clearTimeout(saving);
  stopRestoring();
  const top = history.state?.scroll ?? 0;
  scrollTo(0, top);
  if (!top) return;
  restoring = { observer: new ResizeObserver(() => scrollTo(0, top)), timer: setTimeout(stopRestoring, RESTORE_MS) };
  restoring.observer.observe(document.body);
}

export function keepScrollPosition() {
  history.scrollRestoration = "manual";
  addEventListener("scroll", () => { clearTimeout(saving); saving = setTimeout(saveScroll, SAVE_MS); });
  for (const input of ["wheel", "touchstart", "keydown", "pointerdown"]) addEventListener(input, stopRestoring, { passive: true });
  addEventListener("click", () => { stopRestoring(); saveScroll(); }, { capture: true });
  addEventListener("hashchange", restoreScroll);
  restoreScroll();
}
