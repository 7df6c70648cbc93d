// Asks the node that serves the page, and shows how current its answers are.
import { html, useEffect, useState } from "./preact-htm.js";
import { nodes, time } from "./words.js";

export const ASK_MS = 2000, SILENT = "the node is not responding";
const PATIENCE_MS = 8000, REST_PER_READ = 4;

/** Fetches JSON from the node. Throws an Error with the node's message on failure. */
export async function ask(path, options = {}) {
  const answer = await fetch(path, { ...options, cache: "no-store", signal: AbortSignal.timeout(PATIENCE_MS) });
  const found = await answer.json();
  if (!answer.ok) throw Object.assign(new Error(found.error ?? `the node returned HTTP status ${answer.status}`), { status: answer.status });
  return found;
}

/**
 * Polls while the page is visible. Returns the last response, its time, and any error since.
 * `then` maps a response to the next path and the delay before requesting it. A change of `version` polls at once.
 * `read` is for a search, which may make several requests. Its first response is shown while it grows, and the polls
 * rest in proportion to its duration, even if it finds nothing.
 */
export function useAnswers(path, everyMs, then = () => [path, everyMs], version = "", read = null) {
  const nothing = { path, found: null, error: "", at: 0 };
  const [known, setKnown] = useState(nothing);
  useEffect(() => {
    let timer = 0, over = !path, busy = false, next = [path, everyMs];
    const report = (found) => {
      if (!over) setKnown((before) => (before.path === path && before.found && !before.found.searching ? before : { path, found, error: "", at: Date.now() }));
      return !over;
    };
    const look = async () => {
      clearTimeout(timer);
      if (document.hidden || over || busy) return;
      busy = true;
      const began = Date.now(), rest = () => (read ? REST_PER_READ * (Date.now() - began) : 0);
      try {
        const found = await (read ? read(next[0], report) : ask(next[0]));
        next = then(found);
        next[1] = Math.max(next[1], rest());
        if (!over) setKnown({ path, found, error: "", at: Date.now() });
      } catch (error) {
        next = [path, Math.max(everyMs, error.status === 404 ? rest() : 0)];
        if (!over) setKnown((before) => ({ ...(before.path === path ? before : nothing), error: said(error) }));
      }
      busy = false;
      if (!over) timer = setTimeout(look, next[1]);
    };
    look();
    document.addEventListener("visibilitychange", look);
    return () => { over = true; clearTimeout(timer); document.removeEventListener("visibilitychange", look); };
  }, [path, everyMs, version]);
  return known.path === path ? known : nothing;
}

/**
 * Shows the result of `useAnswers`, and says whether it is unknown, stale or incomplete. `show` renders a response, and
 * `none` is the text if `rows` finds nothing in it. `gap` returns why more may exist than the response has,
 * and `unsure` then replaces `none`.
 */
export function Answer({ known: { found, error, at }, show, rows = () => [1], none = "", gap = () => "", unsure = "None are known." }) {
  if (!found) return html`<div><p class=${error ? "bad" : "soft"}>${error ? `Unknown: ${error}` : "Loading."}</p></div>`;
  const gaps = [found.unanswered && `May be incomplete: no data from ${nodes(found.unanswered)}.`, gap(found)].filter(Boolean);
  return html`<div>${error && html`<p class="bad">Stale, from ${time(at / 1000)}: ${error}</p>`}
    ${gaps.map((text) => html`<p class="warn">${text}</p>`)}
    <div class=${error ? "stale" : ""}>${rows(found).length ? show(found) : html`<p>${error || gaps.length ? unsure : none}</p>`}</div></div>`;
}

export function said(error) {
  return error.name === "TimeoutError" || error instanceof TypeError ? SILENT : error.message;
}

/** Like `useAnswers`, for a response that may be expensive. The polls rest in proportion to its duration. */
export function useCostlyAnswers(path, version = "") {
  return useAnswers(path, ASK_MS, undefined, version, (next) => ask(next));
}
