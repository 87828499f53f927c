// The queue of uploads and its panel. Uploads continue while the user visits other pages of the console.

import { checkLogin, isTransient, loginEnded, loginUrl, may, unsavedWork } from "./api.js";
import { Button, IconButton } from "./components.js";
import { Icon } from "./icons.js";
import { createStore, html, useRef } from "./lib.js";
import { filesChanged } from "./live.js";
import { nameOf } from "./paths.js";
import { count, many, sentence, size } from "./text.js";
import { bytesOf, EXISTS, isReadable, put, refuseExisting, takeUnreadable } from "./upload_request.js";

// A browser opens six connections to a host, and the page needs some itself.
const AT_ONCE = 3;
const RETRY_DELAYS_MS = [1000, 3000, 8000];
const LOGIN_CHECK_MS = 2000;
const REDRAW_MS = 100;
const LINGER_MS = 6000;
const MAX_NAMED = 50;
const UNREADABLE = new Error("it has changed since it was chosen, or cannot be read");

// A job is a line of the panel. Its parts are one request each, and move from `waiting` to `active`, and then to
// `failed`, with their `error`, or to `existing` unless they are stored.
const jobs = createStore([]);
let running = 0;
let redraw = 0;

const isBusy = (job) => job.waiting.length + job.active.size > 0;
const isStored = (job) => !isBusy(job) && !job.failed.length && !job.existing.length && job.stored >= job.parts;
const sleep = (ms) => new Promise((resolve) => { setTimeout(resolve, ms); });

unsavedWork.add(() => jobs.get().some((job) => isBusy(job) || job.failed.length || job.existing.length));

function changed() {
  redraw ||= setTimeout(() => { redraw = 0; jobs.set([...jobs.get()]); }, REDRAW_MS);
}

// Resolves with whether the part has lost any file.
async function setAsideUnreadable(job, part) {
  if (part.file && !await isReadable(part.file)) throw UNREADABLE;
  const taken = part.entries ? await takeUnreadable(part) : [];
  for (const inner of taken) job.failed.push({ ...inner, error: UNREADABLE });
  job.parts += taken.length;
  return taken.length > 0;
}

// Resolves with whether it had to wait.
async function awaitLogin(job) {
  if (!await checkLogin()) return false;
  while (!job.isCancelled && await checkLogin()) await sleep(LOGIN_CHECK_MS);
  return true;
}

// Resolves with whether the part is stored. It is not if the job was cancelled.
async function send(job, part) {
  const delays = [...RETRY_DELAYS_MS];
  for (;;) {
    try {
      await setAsideUnreadable(job, part);
      await refuseExisting(part);
      if (job.isCancelled) return false;
      await put(part, (sent) => { part.sent = sent; changed(); });
      return true;
    } catch (error) {
      part.sent = 0;
      if (job.isCancelled) return false;
      if (await setAsideUnreadable(job, part)) continue;
      // A refusal of a large body may arrive as no answer.
      if ([0, 401, 403].includes(error.status) && await awaitLogin(job)) continue;
      if (!delays.length || !isTransient(error)) throw error;
      await sleep(delays.shift());
    }
  }
}

async function run(job, part) {
  running++;
  job.active.add(part);
  try {
    if (await send(job, part)) {
      job.stored++;
      job.storedBytes += bytesOf(part);
    }
  } catch (error) {
    // Without a node, the other files would only fail one by one.
    const others = isTransient(error) ? job.waiting.splice(0).reverse() : [];
    for (const one of [part, ...others]) job[error.status === EXISTS ? "existing" : "failed"].push({ ...one, error });
  }
  running--;
  job.active.delete(part);
  if (!isBusy(job)) filesChanged();
  if (isStored(job)) setTimeout(() => dismiss(job), LINGER_MS);
  advance();
}

function advance() {
  for (const job of jobs.get()) {
    while (running < AT_ONCE && job.waiting.length) run(job, job.waiting.pop());
  }
  changed();
}

const dismiss = (job) => jobs.set(jobs.get().filter((other) => other !== job));

function cancel(job) {
  Object.assign(job, { isCancelled: true, waiting: [], failed: [], existing: [] });
  for (const part of job.active) part.abort?.();
  changed();
}

function resend(job, parts, changes) {
  const resent = new Set(parts);
  for (const list of ["failed", "existing"]) job[list] = job[list].filter((part) => !resent.has(part));
  job.waiting = job.waiting.concat(parts.map((part) => ({ ...part, sent: 0, ...changes })).reverse());
  job.isCancelled = false;
  advance();
}

// Without `replace`, the user is asked about each name that exists.
export function enqueue(name, parts, { replace }) {
  jobs.set([...jobs.get(), {
    name, parts: parts.length, bytes: parts.reduce((sum, part) => sum + bytesOf(part), 0), stored: 0, storedBytes: 0,
    waiting: parts.map((part) => ({ ...part, replace, sent: 0 })).reverse(), active: new Set(), failed: [], existing: [],
  }]);
  advance();
}

function Progress({ job }) {
  const isPaused = loginEnded.use() && !job.isCancelled;
  const sent = [...job.active].reduce((sum, part) => sum + part.sent, job.storedBytes);
  const files = job.parts > 1 ? `${count(job.stored)} of ${many(job.parts, "file")}, ` : "";
  const text = job.isCancelled ? "Stopping; what has been sent is being stored" : !job.active.size ? "Waiting"
    : sent < job.bytes ? `${files}${size(sent)} of ${size(job.bytes)}` : "Copying to the nodes";
  return html`<progress max=${job.bytes || 1} value=${sent} aria-label="Upload of ${job.name}" />
    ${isPaused ? html`<p class="help failed" role="alert"><span>Your login has ended. This goes on once you log in.</span>
      <${Button} href=${loginUrl()} target="_blank">Log in<//></p>` : html`<p class="help">${text}</p>`}`;
}

// A page may read a changed file only after the user has chosen it again.
function ChooseAgain({ job, part }) {
  const input = useRef(null);
  return html`<${Button} kind="link" aria-label="Choose again: ${nameOf(part.path)}" onClick=${() => input.current.click()}>Choose again<//>
    <input ref=${input} type="file" hidden onChange=${({ target }) => resend(job, [part], { file: target.files[0] })} />`;
}

function Failures({ job }) {
  const { failed } = job;
  const retried = failed.filter((part) => part.error !== UNREADABLE);
  return html`<div class="failed" role="alert">
    <p class="help failed">
      <span>${job.parts > 1 ? `${many(failed.length, "file")} not stored.` : "Not stored."}</span>
      ${retried.length > 0 && html`<${Button} onClick=${() => resend(job, retried)}>Retry<//>`}
    </p>
    <div class="names">${failed.slice(0, MAX_NAMED).map((part) => html`<p class="help" key=${part.path}>
      <span><bdi title=${part.path}>${part.path}</bdi> ${sentence(part.error.message)}</span>
      ${part.error === UNREADABLE && html`<${ChooseAgain} job=${job} part=${part} />`}
    </p>`)}${failed.length > MAX_NAMED && html`<p class="help">and ${count(failed.length - MAX_NAMED)} more</p>`}</div>
  </div>`;
}

function Outcome({ job }) {
  const { failed, existing } = job;
  if (isStored(job)) return html`<p class="help" role="status"><${Icon} name="check" />Stored, ${size(job.storedBytes)}</p>`;
  return html`
    ${job.isCancelled && html`<p class="help" role="status">
      Cancelled. ${job.stored ? `${count(job.stored)} of ${many(job.parts, "file")} had been stored.` : "Nothing was stored."}</p>`}
    ${failed.length > 0 && html`<${Failures} job=${job} />`}
    ${existing.length > 0 && html`<p class="help" role="alert">
      <span>${job.parts > 1 ? many(existing.length, "file exists", "files exist") : "It exists"} already.${" "}
        ${may("overwrite") ? "What is replaced may be lost: versioning is not enabled." : "Your access key cannot replace files."}</span>
      ${may("overwrite") && html`<${Button} onClick=${() => resend(job, existing, { replace: true })}>Replace<//>`}
    </p>`}`;
}

export function Uploads() {
  const all = jobs.use();
  return all.length > 0 && html`<section id="uploads" aria-label="Uploads"><ul>${all.map((job) => html`<li key=${job}>
    <bdi title=${job.name}>${job.name}</bdi>
    <${IconButton} icon="close" label=${isBusy(job) ? "Cancel" : "Dismiss"} of=${job.name}
      disabled=${isBusy(job) && job.isCancelled} onClick=${() => (isBusy(job) ? cancel : dismiss)(job)} />
    <${isBusy(job) ? Progress : Outcome} job=${job} />
  </li>`)}</ul></section>`;
}
