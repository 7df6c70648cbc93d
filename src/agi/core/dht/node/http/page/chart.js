// A line chart of the last hour, accessible by pointer, arrow keys, screen reader and as a table.
import { html, useState } from "./preact-htm.js";
import { number, time } from "./words.js";

const WIDTH = 600, HEIGHT = 100;

/** The next round number at or above the highest value, so that the scale rarely changes. */
function ceiling(value) {
  if (!(value > 0)) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value);
}

/** Draws a line with gaps where there is no value. */
function path(values, top) {
  const step = WIDTH / Math.max(1, values.length - 1);
  let drawn = "", pen = "M";
  values.forEach((value, place) => {
    if (value === null) { pen = "M"; return; }
    drawn += `${pen}${(place * step).toFixed(1)} ${(HEIGHT - (value / top) * HEIGHT).toFixed(1)}`;
    pen = "L";
  });
  return drawn;
}

/** Shades the points that may lack a node's calls. */
function shade(incomplete) {
  const step = WIDTH / Math.max(1, incomplete.length - 1);
  const x = (place) => Math.max(0, Math.min(WIDTH, place * step)).toFixed(1);
  return incomplete.map((is, place) => (is ? `M${x(place - 0.5)} 0H${x(place + 0.5)}V${HEIGHT}H${x(place - 0.5)}Z` : "")).join("");
}

/**
 * @param {{title: string, unit: string, at: number[], incomplete: boolean[], lines: {name: string, values: (number|null)[]}[], query: string}} props
 */
export function Chart({ title, unit, at, incomplete, lines, query }) {
  const [place, setPlace] = useState(-1);
  const last = at.length - 1;
  if (last < 1) {
    return html`<div class="card chart"><h2>${title}</h2><p class="soft">Collecting the first data points.</p></div>`;
  }
  const shown = place >= 0 && place <= last ? place : last;
  const top = ceiling(Math.max(...lines.flatMap((line) => line.values.map((value) => value ?? 0))));
  const say = (value) => (value === null ? "no data" : `${number(value)} ${unit}`);
  const words = lines.map((line) => `${line.name} now ${say(line.values[last])}, highest ${say(highest(line.values))}`);
  const follow = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    setPlace(Math.max(0, Math.min(last, Math.round(((event.clientX - box.left) / box.width) * last))));
  };
  const step = (event) => {
    const moves = { ArrowLeft: -1, ArrowRight: 1, PageUp: -30, PageDown: 30, Home: -last, End: last };
    if (event.key === "Escape") setPlace(-1);
    if (!(event.key in moves)) return;
    event.preventDefault();
    setPlace(Math.max(0, Math.min(last, shown + moves[event.key])));
  };
  const x = (shown / last) * WIDTH;
  return html`<div class="card chart">
    <h2>${title}</h2>
    <div class="read" aria-live=${place >= 0 ? "polite" : "off"}>
      <span class="soft">${place >= 0 ? time(at[shown]) : "now"}</span>
      ${lines.map((line, i) => html`<span class=${i ? "two-key" : ""}><i></i>${line.name} ${say(line.values[shown])}</span>`)}
      ${incomplete[shown] && html`<span class="warn">incomplete</span>`}
    </div>
    <div class="plot">
    <div class="scale" aria-hidden="true">${[top, top / 2, 0].map((value) => html`<span>${number(value)}</span>`)}</div>
    <svg viewBox="0 0 ${WIDTH} ${HEIGHT}" preserveAspectRatio="none" role="img" tabindex="0"
      aria-label=${`${title}, last hour. ${words.join(". ")}. Arrow keys read single values.`}
      onPointerMove=${follow} onPointerLeave=${() => setPlace(-1)} onKeyDown=${step} onBlur=${() => setPlace(-1)}>
      <path class="incomplete" d=${shade(incomplete)} />
      ${[0, 50, 100].map((y) => html`<line class="grid" x1="0" x2=${WIDTH} y1=${y} y2=${y} />`)}
      ${lines.map((line, i) => html`<path class=${i ? "two" : "one"} d=${path(line.values, top)} />`)}
      ${place >= 0 && html`<line class="mark" x1=${x} x2=${x} y1="0" y2=${HEIGHT} />`}
    </svg>
    </div>
    <div class="axis"><span>${time(at[0])}</span><span>${time(at[last])}</span></div>
    <details><summary>Table and Prometheus query</summary>
      <p><code>${query}</code></p>
      <table><thead><tr><th scope="col">time</th>${lines.map((line) => html`<th scope="col" class="n">${line.name}</th>`)}</tr></thead>
        <tbody>${every(at, 30).map((i) => html`<tr><td>${time(at[i])}${incomplete[i] && ", incomplete"}</td>
          ${lines.map((line) => html`<td class="n">${say(line.values[i])}</td>`)}</tr>`)}</tbody></table>
    </details>
  </div>`;
}

function highest(values) {
  const known = values.filter((value) => value !== null);
  return known.length ? Math.max(...known) : null;
}

/** The indices of every nth value, last first. */
function every(values, n) {
  const places = [];
  for (let i = values.length - 1; i >= 0; i -= n) places.push(i);
  return places;
}
