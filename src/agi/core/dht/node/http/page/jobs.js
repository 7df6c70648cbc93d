// A queue's jobs, and the actions on them.
import { html, useEffect, useRef, useState } from "./preact-htm.js";
import { Folded, Pager, Subject, Table, pageStart } from "./parts.js";
import { address, go, place } from "./place.js";
import { ASK_MS, Answer, ask, said, useAnswers, useCostlyAnswers } from "./polling.js";
import { counted, moment, number, span } from "./words.js";

const NOTICE_MS = 10000, FOUND_JOBS = 20, SEARCHED_PAGES = 50;
const SEARCHED_STATES = ["blocked", "finished", "done", "failed", "cancelled"];
const JOB_STATES = ["running", "dead", "waiting", "delayed", ...SEARCHED_STATES];

export const jobLink = (queue, { id, key }) => html`<a href=${address("job", queue, { name: id })}>${key || html`<code class="id">${id}</code>`}</a>`;

/** The jobs that a blocked job waits for. */
function Awaited({ queue, job: { id, waits_for, waits_for_more, dependencies, asks, is_run } }) {
  const whole = (text) => (place().view === "job" ? text : html`<a href=${address("job", queue, { name: id })}>${text}</a>`);
  if (!waits_for.length) return waits_for_more ? whole(`waits for some of ${counted(dependencies, "job")}`) : asks ? whole("waits for an answer")
    : `${is_run ? "its wait has" : "its dependencies have"} ended, and a worker will release it`;
  return html`<div>waits for<ul class="awaited">${asks > 0 && html`<li>${whole("an answer")}</li>`}${waits_for.map((each) => html`<li>${each.state === "unknown"
    ? html`<code>${each.id}</code> in ${each.queue}, which you may not read`
    : html`${jobLink(each.queue, each)} in <a href=${address("jobs", each.queue)}>${each.queue}</a>, ${each.state}`}</li>`)}
    ${waits_for_more && html`<li>${whole("and more")}</li>`}</ul></div>`;
}

/** How long a job has been in its state, what it waits for, or what has stopped it. */
function detailOf(queue, job) {
  const { state, seconds, worker, cause, is_cancelled, due_ms } = job, long = span(Math.round(seconds));
  if (state === "blocked") return html`<${Awaited} queue=${queue} job=${job} />`;
  if (cause) return html`<a href=${address("job", cause.queue, { name: cause.id })}>Show the cause</a>`;
  if (job.is_unplaced) return "not among the queue's first jobs, so it may be delayed";
  return seconds === undefined ? "" : { running: `for ${long} on ${worker}${is_cancelled ? ", but cancelled" : ""}`, dead: `failed ${long} ago`,
    waiting: `for ${long}`, delayed: seconds ? `due in ${long}, at ${moment(due_ms)}` : "due now" }[state];
}

/** Asks the node to change a job or a queue. Another site's page could not add the header. */
export const post = (action, fields) => ask(`console/${action}?${new URLSearchParams(fields)}`, { method: "POST", headers: { "x-agi-dht-console": "1" } });

/**
 * Posts actions on a queue's jobs, or on the queue for an empty id. `known` is the latest listing.
 * An outcome is shown until the listing shows a change of its subject, or has been read NOTICE_MS after a lost reply.
 */
export function useActions(queue, { found, at }, refresh) {
  const [outcomes, setOutcomes] = useState({}), acted = useRef({});
  const stateOf = (id) => (id ? found?.jobs.find((job) => job.id === id)?.can_cancel : found?.paused);
  const isCurrent = ([id, { before, until, ofChange }]) => at < until && (ofChange || stateOf(id) === before);
  const current = Object.fromEntries(Object.entries(outcomes).filter(isCurrent));
  useEffect(() => {
    if (Object.keys(current).length < Object.keys(outcomes).length) setOutcomes(current);
    // A cancelled or retried job loses its button, and its row moves or goes.
    const { id, before } = acted.current;
    if (!id || stateOf(id) === before) return;
    const row = document.querySelector(`[data-job="${id}"] a`);
    if (document.activeElement === document.body) (row ?? document.querySelector("main section")).focus({ preventScroll: true });
    acted.current = {};
  });
  /** `refusal` explains a response that changed nothing. */
  const act = async (action, id, refusal = () => "", more = {}) => {
    const before = stateOf(id);
    acted.current = { id, before };
    const outcome = await post(action, { queue, id, ...more }).then(
      (answer) => ({ text: refusal(answer), until: Date.now() + NOTICE_MS, ofChange: true }),
      (error) => ({ text: `Not confirmed: ${said(error)}`, until: error.status < 500 ? Infinity : Date.now() + NOTICE_MS }));
    setOutcomes((others) => ({ ...others, [id]: { ...outcome, before } }));
    refresh();
  };
  const cancel = ({ id, key }, withChildren) => confirm(`Cancel job ${key ? `“${key}”` : id}${withChildren ? " and its unfinished children" : ""}?`)
    && act("cancel", id, ({ cancelled }) => (cancelled ? "" : `Job ${key || id} had already finished.`), withChildren ? { children: 1 } : {});
  const retry = ({ id, key }) => act("retry", id, ({ retried }) => (retried ? "" : `Job ${key || id} had already been retried.`));
  const outcome = (id) => current[id]?.text && html` <span class="bad outcome" role="alert">${current[id].text}</span>`;
  return { act, cancel, retry, outcome, unlisted: Object.keys(current).filter((id) => id && stateOf(id) === undefined) };
}

export function JobTable({ queue, jobs, caption, actions: { cancel, retry, outcome } }) {
  const buttons = (job) => [
    job.can_cancel && ["Cancel", () => cancel(job, false)],
    job.can_cancel && job.children > 0 && ["Cancel with children", () => cancel(job, true)],
    // Until its first step has finished, a run looks like any other job.
    job.can_retry && [job.is_run ? "Resume" : "Retry", () => retry(job)],
  ].filter(Boolean).map(([text, press]) => html`<button type="button" key=${text} onClick=${press}>${text}</button>`);
  return html`<div class="jobs"><${Table} caption=${caption} rows=${jobs} name=${(job) => job.id} columns=${[
    ["job", (job) => html`<span data-job=${job.id}>${jobLink(queue, job)}${job.key && html`<br /><code class="id soft">${job.id}</code>`}</span>`, null, "wrap"],
    ["state", (job) => html`<span class=${["failed", "dead"].includes(job.state) ? "warn" : ""}>${job.state}</span>`],
    ["detail", (job) => detailOf(queue, job), null, "wrap"],
    ["body", (job) => job.body && html`<code>${job.body}</code>`, null, "wrap"],
    ["priority", (job) => job.priority],
    ...(jobs.some((job) => job.group) ? [["group", (job) => job.group, null, "wrap"]] : []),
    ["attempts", (job) => job.attempts, null, "n"],
    ["progress or error", (job) => (job.progress || job.error) && html`<div>${job.progress && html`<${Folded} text=${job.progress} />`}
      ${job.error && html`<div class="warn"><${Folded} text=${job.error} /></div>`}</div>`, null, "wrap"],
    ["action", (job) => (buttons(job).length > 0 || outcome(job.id)) && html`<span class="actions">${buttons(job)}${outcome(job.id)}</span>`],
  ]} /></div>`;
}

export function JobLookup({ queue, name }) {
  return html`<${Subject} subject=${name} label="Key or id of a job" action="Find the job" required to=${(text) => ["job", queue, { name: text }]} />`;
}

/**
 * Reads on while a page has only a few jobs, because the node reads a bounded number in search of those in one state.
 * `report` gets what has been found so far.
 */
async function searchJobs(path, report) {
  const query = new URLSearchParams(path.split("?")[1]), wanted = SEARCHED_STATES.includes(query.get("state")) ? FOUND_JOBS : 1;
  let found = await ask(path);
  for (let pages = 1; found.next && found.jobs.length < wanted && pages < SEARCHED_PAGES; pages++) {
    if (!report({ ...found, searching: true })) break;
    query.set("after", found.next);
    const page = await ask(`console/jobs?${query}`);
    found = { ...page, jobs: [...found.jobs, ...page.jobs] };
  }
  return found;
}

function Groups({ queue }) {
  const known = useCostlyAnswers(`console/groups?${new URLSearchParams({ queue })}`);
  const caption = ({ other_jobs, unchecked }) => ["The groups that have waiting or running jobs.", other_jobs > 0 && `Not counted: ${counted(other_jobs, "job")} without a group, or of further groups.`,
    unchecked > 0 && "The waiting jobs may include cancelled ones, because only the first are checked."].filter(Boolean).join(" ");
  return html`<section><h2>Groups</h2><${Answer} known=${known} rows=${(found) => found.groups} none="No group is busy."
    show=${(found) => html`<${Table} sorts="groups" caption=${caption(found)} rows=${found.groups} name=${(group) => group.name} columns=${[
      ["group", (group) => group.name, null, "wrap"],
      ["waiting", (group) => group.waiting, (group) => number(group.waiting), "n"],
      ["running", (group) => group.running, (group) => number(group.running), "n"],
    ]} />`} /></section>`;
}

/** A queue's first jobs in each state, or those in one state, a page at a time. */
export function Jobs({ subject: queue, options }) {
  const state = options.get("state") ?? "", after = pageStart(options);
  const [changes, setChanges] = useState(0);
  const known = useAnswers(`console/jobs?${new URLSearchParams({ queue, state, after })}`, ASK_MS, undefined, changes, searchJobs);
  const actions = useActions(queue, known, () => setChanges((count) => count + 1)), { act, outcome, unlisted } = actions;
  const paused = known.found?.paused;
  const gap = ({ more, next, searching }) => (more.length ? html`Only the first jobs are shown. See all that are ${more.map((each, i) =>
    html`${i > 0 && ", "}<a href=${address("jobs", queue, { state: each })}>${each}</a>`)}.`
    : searching ? "The search goes on." : next && "The search is not finished: continue with the next page.");
  return html`<section tabindex="-1"><h2>Jobs of <code>${queue}</code></h2>
    ${known.found && html`<p>${paused && html`<span class="warn">This queue is paused, so its workers take no jobs. </span>`}
      <button type="button" onClick=${() => act(paused ? "resume" : "pause", "")}>${paused ? "Resume" : "Pause"} the queue</button>${outcome("")}</p>`}
    <${JobLookup} queue=${queue} />
    <p><label>State <select value=${state} onChange=${({ target }) => go("jobs", queue, target.value ? { state: target.value } : {})}>
      ${["", ...JOB_STATES].map((each) => html`<option value=${each}>${each || "any"}</option>`)}</select></label></p>
    <div>${unlisted.map((id) => html`<p>${outcome(id)}</p>`)}</div>
    <${Answer} known=${known} rows=${(found) => found.jobs} none=${after ? "There are no more." : "There are none."} gap=${gap}
      unsure=${known.found?.next ? "None so far." : undefined}
      show=${(found) => html`<${JobTable} queue=${queue} jobs=${found.jobs} actions=${actions}
          caption="Select a job for its details and commands. Jobs from add cannot be cancelled or retried here, and disappear when they are done." />
        ${found.jobs.some((job) => job.state === "dead") && html`<p class="remedy">To retry all dead jobs: <code>${found.retry_dead}</code></p>`}`} />
    <${Pager} next=${!known.found?.searching && known.found?.next} /></section>
    ${known.found?.has_groups && html`<${Groups} queue=${queue} />`}`;
}
