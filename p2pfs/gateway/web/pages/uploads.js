// The queue of uploads and its panel. Uploads continue while the user visits other pages of the console.

import { api, apiUrl, checkLogin, errorOf, may } from "./api.js";
import { Button, IconButton } from "./components.js";
import { Icon } from "./icons.js";
import { createStore, html } from "./lib.js";
import { filesChanged } from "./live.js";
import { nameOf, parentOf } from "./paths.js";
import { count, many, sentence, size } from "./text.js";

// A browser opens six connections to a host, and the page needs some itself.
const AT_ONCE = 3;
const RETRY_DELAYS_MS = [1000, 3000, 8000];
const TRANSIENT = new Set([0, 502, 503, 504]);
const EXISTS = 412;
const LARGE_BYTES = 1024 * 1024;
const REDRAW_MS = 100;
const LINGER_MS = 6000;

// A job is a line of the panel. Its parts, { path, body }, are one request each, and move from `waiting` to `active`,
// and then to `failed` or `existing` unless they are stored.
const jobs = createStore([]);
let running = 0;
let redraw = 0;

const isBusy = (job) => job.waiting.length + job.active.size > 0;
const isStored = (job) => !isBusy(job) && !job.failed.length && !job.existing.length;

function changed() {
  redraw ||= setTimeout(() => { redraw = 0; jobs.set([...jobs.get()]); }, REDRAW_MS);
}

// Unlike fetch, XMLHttpRequest reports the progress of a request's body.
const put = (part) => new Promise((resolve, reject) => {
  const request = part.request = new XMLHttpRequest();
  request.open("PUT", apiUrl("content", { path: part.path, replace: part.replace ? null : "false" }));
  request.setRequestHeader("Content-Type", part.body.type || "application/octet-stream");
  request.upload.onprogress = ({ loaded }) => { part.sent = loaded; changed(); };
  request.onloadend = () => (request.status === 201 ? resolve() : reject(errorOf(request.status, request.responseText)));
  request.send(part.body);
});

// A browser shows no answer that comes before it has sent the whole body, so ask before sending much.
async function refuseExisting({ path }) {
  const { rows } = await api("folder", { query: { path: parentOf(path), begins: nameOf(path), limit: 1 } });
  if (rows[0]?.path === path) throw errorOf(EXISTS, "");
}

async function send(job, part) {
  for (const delay of [...RETRY_DELAYS_MS, null]) {
    try {
      if (!part.replace && part.body.size > LARGE_BYTES) await refuseExisting(part);
      if (!job.isDismissed) await put(part);
      return;
    } catch (error) {
      part.sent = 0;
      if (job.isDismissed || !delay || !TRANSIENT.has(error.status)) throw error;
      await new Promise((resolve) => { setTimeout(resolve, delay); });
    }
  }
}

async function run(job, part) {
  running++;
  job.active.add(part);
  try {
    await send(job, part);
    job.storedBytes += part.body.size;
  } catch (error) {
    job[error.status === EXISTS ? "existing" : "failed"].push(part);
    if (error.status !== EXISTS) job.error = error;
    // Without a node or a login, the other files would only fail one by one.
    if (TRANSIENT.has(error.status) || error.status === 401) job.failed = job.failed.concat(job.waiting.splice(0));
  }
  running--;
  job.active.delete(part);
  if (!isBusy(job)) filesChanged();
  if (!isBusy(job) && job.failed.length) checkLogin();
  if (isStored(job)) setTimeout(() => dismiss(job), LINGER_MS);
  advance();
}

function advance() {
  for (const job of jobs.get()) {
    while (running < AT_ONCE && job.waiting.length) run(job, job.waiting.pop());
  }
  changed();
}

function dismiss(job) {
  job.isDismissed = true;
  job.waiting = [];
  for (const part of job.active) part.request?.abort();
  jobs.set(jobs.get().filter((other) => other !== job));
}

function resend(job, list, changes) {
  job.waiting = job[list].splice(0).map((part) => ({ ...part, ...changes }));
  advance();
}

// Without `replace`, the user is asked about each name that exists.
export function enqueue(name, parts, { replace }) {
  jobs.set([...jobs.get(), {
    name, parts: parts.length, bytes: parts.reduce((sum, part) => sum + part.body.size, 0), storedBytes: 0,
    waiting: parts.map((part) => ({ ...part, replace, sent: 0 })).reverse(), active: new Set(), failed: [], existing: [],
  }]);
  advance();
}

function Progress({ job }) {
  const sent = [...job.active].reduce((sum, part) => sum + part.sent, job.storedBytes);
  const files = job.parts > 1 ? `${count(job.parts - job.waiting.length - job.active.size)} of ${many(job.parts, "file")}, ` : "";
  const text = !job.active.size ? "Waiting" : sent < job.bytes ? `${files}${size(sent)} of ${size(job.bytes)}` : "Copying to the nodes";
  return html`<progress max=${job.bytes || 1} value=${sent} aria-label="Upload of ${job.name}" /><p class="help">${text}</p>`;
}

function Outcome({ job }) {
  const { failed, existing } = job;
  if (isStored(job)) return html`<p class="help" role="status"><${Icon} name="check" />Stored, ${size(job.bytes)}</p>`;
  return html`
    ${failed.length > 0 && html`<p class="help failed" role="alert">
      <span>${job.parts > 1 && `${many(failed.length, "file")} not stored. `}${sentence(job.error.message)}</span>
      <${Button} onClick=${() => resend(job, "failed")}>Retry<//>
    </p>`}
    ${existing.length > 0 && html`<p class="help" role="alert">
      <span>${job.parts > 1 ? many(existing.length, "file exists", "files exist") : "It exists"} already.${" "}
        ${may("overwrite") ? "This bucket keeps no earlier versions." : "Your access key cannot replace files."}</span>
      ${may("overwrite") && html`<${Button} onClick=${() => resend(job, "existing", { replace: true })}>Replace<//>`}
    </p>`}`;
}

export function Uploads() {
  const all = jobs.use();
  return all.length > 0 && html`<section id="uploads" aria-label="Uploads"><ul>${all.map((job) => html`<li key=${job}>
    <bdi title=${job.name}>${job.name}</bdi>
    <${IconButton} icon="close" label=${isBusy(job) ? "Cancel" : "Dismiss"} of=${job.name} onClick=${() => dismiss(job)} />
    <${isBusy(job) ? Progress : Outcome} job=${job} />
  </li>`)}</ul></section>`;
}

addEventListener("beforeunload", (event) => { if (running) event.preventDefault(); });
