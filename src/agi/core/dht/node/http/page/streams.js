// The list of event streams, and one stream's newest events.
import { html } from "./preact-htm.js";
import { Folded, Pager, Subject, Table, pageStart } from "./parts.js";
import { address } from "./place.js";
import { Answer, useCostlyAnswers } from "./polling.js";
import { counted, moment, number, size } from "./words.js";

const valueOf = ({ value, writer }) => (value === null ? html`<span class="soft">${writer} begins</span>` : html`<div class="event"><${Folded} text=${value} /></div>`);

/** A byte limit drops events that the count still includes, until their whole chunk is gone. */
const atMost = (stream) => (stream.max_bytes ? "at most " : "");

function newestOf({ newest, error }) {
  if (error) return html`<span class="bad">${error}</span>`;
  return newest ? newest.map(valueOf) : html`<span class="soft">select the stream to read it</span>`;
}

export function Streams({ subject: prefix, options }) {
  const after = pageStart(options), known = useCostlyAnswers(`console/streams?${new URLSearchParams({ prefix, after })}`);
  return html`<section><h2>Event streams</h2><${Subject} view="streams" subject=${prefix} label="Prefix" action="List streams" />
    <${Answer} known=${known} rows=${(found) => found.streams} none=${after ? "There are no more." : "There are none."}
      gap=${(found) => found.next && !found.streams.length && "The search is not finished: continue with the next page."}
      show=${(found) => html`<${Table} caption="Select a stream to see its newest events." rows=${found.streams} name=${(stream) => stream.name} columns=${[
        ["stream", (stream) => html`<a href=${address("stream", stream.name)}>${stream.name}</a>`, null, "wrap"],
        ["events", (stream) => atMost(stream) + number(stream.events), null, "n"],
        ["stored", (stream) => size(stream.bytes), null, "n"],
        ["state", (stream) => !stream.error && (stream.closed ? "closed" : "open")],
        ["expires", (stream) => !stream.error && (stream.expires_ms ? moment(stream.expires_ms) : "never")],
        ["newest event", newestOf, null, "wrap"],
      ]} />`} />
    <${Pager} next=${known.found?.next} /></section>`;
}

export function Stream({ subject: name, options }) {
  const after = pageStart(options), known = useCostlyAnswers(`console/events?${new URLSearchParams({ stream: name, after })}`);
  return html`<section><h2>Events of <code>${name}</code></h2>
    <${Answer} known=${known} rows=${(found) => found.events} none=${after ? "There are no more." : "There are none."}
      show=${({ stream, events }) => html`<${Table} rows=${events} name=${(event) => event.offset}
        caption=${`The stream is ${stream.closed ? "closed" : "open"}, and has ${atMost(stream)}${counted(stream.events, "event")}. The newest come first.`} columns=${[
          ["offset", (event) => `${event.offset}`],
          ["writer", (event) => event.writer, null, "wrap"],
          ["value", valueOf, null, "wrap"],
        ]} />`} />
    <${Pager} next=${known.found?.next} /></section>`;
}
