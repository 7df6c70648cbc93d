// One job, and for a run its questions, steps and children.
import { html, useRef, useState } from "./preact-htm.js";
import { JobLookup, JobTable, jobLink, post, useActions } from "./jobs.js";
import { Folded, Pager, Table, pageStart } from "./parts.js";
import { address } from "./place.js";
import { Answer, said, useCostlyAnswers } from "./polling.js";
import { counted, moment, number, span } from "./words.js";

/** An answer travels in the request's address, which the node limits. */
const ANSWER_BYTES_MAX = 12000;

const Remedy = ({ why, command }) => html`<p class="remedy">${why}: <code>${command}</code></p>`;

/** An open question. `send` gets the answer as JSON. */
function Question({ question: { name, payload, seconds, due_ms, command }, print, send }) {
  const [text, setText] = useState("");
  return html`<div class="question"><h2>Question <code>${name}</code></h2>
    <p>${span(Math.round(seconds))} left, until ${moment(due_ms)}.</p>
    ${payload !== null && html`<pre tabindex="0">${payload}</pre>`}
    ${(payload === null || payload.endsWith("…")) && html`<${Remedy} why="The payload may be too long for this page. To print it" command=${print} />`}
    <form onSubmit=${(event) => { event.preventDefault(); send(text); }}>
      <label>Answer as JSON, such as true or "yes"<input value=${text} required autocomplete="off" autocapitalize="off" spellcheck=${false}
        onInput=${(event) => setText(event.target.value)} /></label><button>Answer</button></form>
    <details><summary>From the command line</summary><code class="command">${command}</code></details></div>`;
}

function Questions({ queue, job, refresh }) {
  const [notice, setNotice] = useState(null), status = useRef(null);
  const send = async ({ id, name }, answer) => {
    if (`${new URLSearchParams({ answer })}`.length > ANSWER_BYTES_MAX) return setNotice(["bad", "This answer is too long for the console: use the command line."]);
    try {
      const { answered } = await post("answer", { queue, id: job.id, question: id, answer });
      setNotice(answered ? ["good", `Answered “${name}”.`] : ["bad", `Too late: “${name}” has another answer or is closed.`]);
      status.current?.focus({ preventScroll: true });  // The form is about to go.
    } catch (error) {
      setNotice(["bad", `Not confirmed: ${said(error)}`]);
    }
    refresh();
  };
  return html`<div>${(job.questions ?? []).map((each) => html`<${Question} key=${each.id} question=${each} print=${job.print} send=${(answer) => send(each, answer)} />`)}</div>
    <p ref=${status} tabindex="-1" role="status" class=${`notice ${notice?.[0] ?? ""}`}>${notice?.[1]}</p>`;
}

const stateOf = ({ state }) => html`<span class=${["failed", "cancelled"].includes(state) ? "warn" : ""}>${state}</span>`;
const errorOf = ({ error }) => error && html`<div class="warn"><${Folded} text=${error} /></div>`;

const STEPS = [
  ["call", (step) => number(step.number), null, "n"],
  ["name", (step) => step.name, null, "wrap"],
  ["kind", (step) => (step.kind === "gather" ? `gather: ${counted(step.children, "job")}` : step.kind)],
  ["state", stateOf],
  ["error", errorOf, null, "wrap"],
];

const CHILDREN = [
  ["child", (child) => (child.state === "unknown" ? html`<code class="id">${child.id}</code>` : jobLink(child.queue, child))],
  ["of call", (child) => child.step, null, "wrap"],
  ["queue", (child) => (child.state === "unknown" ? `${child.queue}, which you may not read` : html`<a href=${address("jobs", child.queue)}>${child.queue}</a>`), null, "wrap"],
  ["state", stateOf],
  ["error", errorOf, null, "wrap"],
];

/** The pages of a run's `list`, which is "steps" or "children". */
function RunList({ queue, id, options, list, title, columns, version }) {
  const known = useCostlyAnswers(`console/${list}?${new URLSearchParams({ queue, id, after: pageStart(options, list) })}`, version);
  return html`<section><h2>${title}</h2>
    <${Answer} known=${known} rows=${(found) => found[list]} none="There are none." show=${(found) => html`<${Table} columns=${columns}
      caption=${`${number(found.count)} in all, newest first.`} rows=${found[list].map((row, place) => ({ ...row, number: found.first - place }))} name=${(row) => row.number} />`} />
    <${Pager} option=${list} next=${known.found?.next} /></section>`;
}

function Details({ job }) {
  return html`<div>${job.traceback && html`<details><summary>The worker's traceback</summary><pre>${job.traceback}</pre></details>`}
    ${job.long_body && html`<details><summary>More of its body</summary><pre>${job.long_body}</pre></details>`}
    ${typeof job.result === "string" && html`<h2>Result</h2>${job.result ? html`<pre tabindex="0">${job.result}</pre>` : html`<p>The result is empty.</p>`}`}
    ${job.result !== undefined && html`<${Remedy} why=${job.result === null ? "Its result is too large for this page. To print it" : "To print its result"} command=${job.print} />`}
    ${job.retry && html`<${Remedy} why=${`To retry it${job.cause ? ", after its cause" : ""}`} command=${job.retry} />`}
    ${job.resolve && html`<${Remedy} why="To give it a RESULT without a worker" command=${job.resolve} />`}</div>`;
}

/** One job, by its key or id. */
export function Job({ subject: queue, options }) {
  const name = options.get("name") ?? "", [changes, setChanges] = useState(0), refresh = () => setChanges((count) => count + 1);
  const known = useCostlyAnswers(name && `console/jobs?${new URLSearchParams({ queue, job: name })}`, changes);
  const actions = useActions(queue, known, refresh), job = known.found?.jobs[0];
  const run = job?.is_run && { queue, id: job.id, options, version: changes };
  return html`<section tabindex="-1"><h2>A ${run ? "run" : "job"} of <a href=${address("jobs", queue)}><code>${queue}</code></a></h2>
    <${JobLookup} queue=${queue} name=${name} />
    ${name && html`<${Answer} known=${known} show=${({ paused }) => html`
      <${JobTable} queue=${queue} jobs=${[job]} actions=${actions} caption="This view updates automatically." />
      ${paused && html`<p class="warn">This queue is paused, so its workers take no jobs.</p>`}
      <${Questions} key=${job.id} queue=${queue} job=${job} refresh=${refresh} /><${Details} job=${job} />`} />`}</section>
    ${run && html`<${RunList} ...${run} list="steps" title="Steps" columns=${STEPS} /><${RunList} ...${run} list="children" title="Children" columns=${CHILDREN} />`}`;
}
