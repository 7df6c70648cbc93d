// The tables, forms and links that all views are made of.
import { html, useEffect, useLayoutEffect, useRef, useState } from "./preact-htm.js";
import { address, go, place, setOption } from "./place.js";

const PAGES_KEPT = 50, FOLD_CHARACTERS = 120;

/** Returns a reference for an element, and whether its content has been found to need more width than it has. */
function useOverflow() {
  const frame = useRef(null), [needed, setNeeded] = useState(0);
  const measure = () => {
    const { scrollWidth, clientWidth } = frame.current;
    if (needed ? clientWidth >= needed : scrollWidth > clientWidth) setNeeded(needed ? 0 : scrollWidth);
  };
  useLayoutEffect(() => {
    measure();
    addEventListener("resize", measure);
    return () => removeEventListener("resize", measure);
  });
  return [frame, needed > 0];
}

/**
 * A table. Each column is [title, sort value, text, options]. With `sorts`, clicking a heading sorts by it.
 * The address holds the order, as the option that `sorts` names, or as `sort`. If it is too wide, each row becomes a card.
 */
export function Table({ caption, columns, rows, sorts, name }) {
  const option = sorts === true ? "sort" : sorts, [, setPresses] = useState(0);
  const [, minus, title] = (place().options.get(option) ?? "").match(/^(-?)(.*)/);
  const by = { column: Math.max(0, columns.findIndex(([each]) => each === title)), down: minus !== "" };
  const shown = [...rows], [frame, isTooWide] = useOverflow();
  if (sorts) {
    const value = columns[by.column][1], way = by.down ? -1 : 1;
    shown.sort((a, b) => {
      const [one, two] = [value(a) ?? null, value(b) ?? null];
      if (one === null || two === null) return (one === null) - (two === null);
      return way * (typeof one === "string" ? one.localeCompare(two, "en", { numeric: true }) : one - two);
    });
  }
  const press = (column) => {
    const down = by.column === column ? !by.down : column > 1;
    setOption(option, `${down ? "-" : ""}${columns[column][0]}`);
    setPresses((count) => count + 1);
  };
  return html`<div ref=${frame} class=${isTooWide ? "frame cards" : "frame"}><table><caption>${caption}</caption>
    <thead class=${sorts ? "sorts" : ""}><tr>${columns.map(([title, , , kind], column) => html`<th scope="col" class=${kind === "n" ? "n" : ""}
      aria-sort=${sorts && by.column === column ? (by.down ? "descending" : "ascending") : null}>
      ${sorts ? html`<button type="button" onClick=${() => press(column)}>${title}
        ${by.column === column && html`<span aria-hidden="true"> ${by.down ? "▼" : "▲"}</span>`}</button>` : title}</th>`)}</tr></thead>
    <tbody>${shown.map((row) => html`<tr key=${name ? name(row) : undefined}>${columns.map(([title, value, text, kind]) =>
      html`<td class=${kind ?? ""} data-title=${title}>${(text ?? value)(row)}</td>`)}</tr>`)}</tbody></table></div>`;
}

/** A command that can be pasted into a shell. */
export const Command = ({ state, text }) => html`<code class="command">agi-dht ${text}${state.command_options}</code>`;

/** A text whose start is shown, and which unfolds if it is long. */
export function Folded({ text }) {
  const start = [...text.split("\n")[0]].slice(0, FOLD_CHARACTERS).join("");
  return start === text ? text : html`<details class="folded"><summary>${start}…</summary><pre>${text}</pre></details>`;
}

let wasSubmitted = false;

/** A form with one field, which sets the subject of a view, or goes `to` another one, whose field then gets the focus. */
export function Subject({ view, subject = "", label, action, required, to = (text) => [view, text] }) {
  const [text, setText] = useState(subject), field = useRef(null);
  useEffect(() => {
    if (wasSubmitted) field.current.focus();
    wasSubmitted = false;
  }, []);
  const submit = (event) => {
    event.preventDefault();
    wasSubmitted = to(text)[0] !== place().view;
    go(...to(text));
  };
  return html`<form onSubmit=${submit}>
    <label>${label}<input ref=${field} value=${text} required=${required} maxlength="1024" autocomplete="off" autocapitalize="off" spellcheck=${false}
      onInput=${(event) => setText(event.target.value)} /></label><button>${action}</button></form>`;
}

/** Where the current page of a list starts. The first page starts at an empty string. */
export const pageStart = (options, option = "after") => options.getAll(option).at(-1) ?? "";

/**
 * The links of a paged list. The address has the starts of this page and of some before it, as `option`.
 * A link that leads nowhere stays in place, so that it keeps the focus.
 */
export function Pager({ next, option = "after" }) {
  const { view, subject, options } = place(), starts = options.has(option) ? options.getAll(option) : [""];
  const isFirst = !starts.at(-1), wasUsed = useRef(false);
  options.delete(option);
  const link = (text, pages) => {
    const to = [view, subject, [...options, ...(pages?.at(-1) ? pages : []).map((start) => [option, start])]];
    const follow = (event) => {
      if (event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      if (!pages) return;
      wasUsed.current = true;
      go(...to);
      const section = event.target.closest("section");
      if (section.getBoundingClientRect().top < 0) section.scrollIntoView();
    };
    return html`<a role="link" tabindex="0" href=${pages && address(...to)} aria-disabled=${pages ? null : "true"} onClick=${follow}>${text}</a>`;
  };
  return (next || !isFirst || wasUsed.current) && html`<p class="pager">${link("First", isFirst ? null : [])}
    ${link("Previous", starts.length > 1 ? starts.slice(0, -1) : null)}${link("Next", next ? [...starts, next].slice(-PAGES_KEPT) : null)}</p>`;
}
