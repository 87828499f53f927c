// Requests about files. Deleting and restoring each return a true value if they changed something.

import { api, useApi } from "./api.js";
import { toast, toastError } from "./components.js";
import { confirmLoss } from "./dialogs.js";
import { html } from "./lib.js";
import { filesChanged, useFileChanges } from "./live.js";
import { nameOf } from "./paths.js";
import { count, dateTime, many, size } from "./text.js";

// Like useApi, for an answer that follows changes to files.
export function useFileApi(route, query) {
  const loaded = useApi(route, query);
  useFileChanges(loaded.reload);
  return loaded;
}

const SUMS = ["files", "bytes", "versions", "restorable", "lost", "lost_bytes", "locked", "skipped"];
const add = (one, other) => (Array.isArray(one) ? [...new Set([...one, ...other])] : one + other);

// The node handles a bounded number of files in each request. A dry run stops after the first, and says "at least".
// `task` is that of a Form. The result has `next` if it was stopped, and an error `isHalfDone` after the first request.
export async function postAll(route, body, query = {}, task = null) {
  if (query.dry_run) return api(route, { method: "POST", body, query });
  // A request that fails may have changed some files too.
  const send = (after) => api(route, { method: "POST", body: { ...body, after } }).finally(filesChanged);
  const total = await send();
  while (total.next && !task?.signal.aborted) {
    task?.report(`${many(total.files, "file")} so far. Keep this page open.`);
    const part = await send(total.next).catch((error) => {
      const message = `Stopped after at least ${many(total.files, "file")}: ${error.message}`;
      throw Object.assign(error, { message, isHalfDone: true });
    });
    for (const field of SUMS) if (field in part) total[field] = add(total[field], part[field]);
    total.next = part.next;
  }
  return total;
}

export const subject = (rows) => (rows.length === 1 ? nameOf(rows[0].path) : many(rows.length, "item"));

const Examples = ({ examples, files }) => examples.length > 0 && html`<ul class="examples">
  ${examples.map((path) => html`<li><bdi>${path}</bdi></li>`)}
  ${files > examples.length && html`<li>and more</li>`}
</ul>`;

function Loss({ loss, rows, version }) {
  const atLeast = loss.next ? "at least " : "";
  const part = (number) => (number < loss.files || loss.next ? `${count(number)} of them` : loss.files === 1 ? "It" : "They");
  const until = loss.until ? ` until ${dateTime(loss.until)}` : "";
  const where = rows.every((row) => row.kind === "entry") ? "under Removed, or from the folder's earlier versions"
    : version ? "from the list of versions" : "under Removed";
  const isListed = rows.length > 1 || rows[0].type === "folder";
  return html`
    <p>This deletes <b>${atLeast}${many(loss.files, "file")}</b> (${size(loss.bytes)}${
      loss.versions > loss.files && `, ${many(loss.versions, "version")}`}).</p>
    ${isListed && html`<${Examples} ...${loss} />`}
    ${loss.lost > 0 && html`<p class="error"><b>${part(loss.lost)} cannot be restored.</b></p>`}
    ${loss.restorable > 0 && html`<p>${part(loss.restorable)} can be restored ${where}${until}.</p>`}
    ${loss.next && loss.restorable > 0 && html`<p class="error"><b>The others were not checked, and may be lost for good.</b></p>`}
    ${loss.locked > 0 && html`<p>${many(loss.locked, "locked file stays", "locked files stay")}.</p>`}
    ${rows.some((row) => row.kind === "bucket") && html`<p>The bucket itself stays.</p>`}`;
}

// options: { version } for one version, or { permanent: true } for all versions of objects
export async function deleteRows(rows, options = {}) {
  const name = options.version ? `this version of ${subject(rows)}` : subject(rows);
  const isEmptying = options.permanent && rows[0].kind === "bucket";
  const word = isEmptying ? name : "delete";
  const done = await confirmLoss({
    title: isEmptying ? `Empty the bucket ${name}?` : `Delete ${name}${options.permanent ? " for good" : ""}?`,
    action: isEmptying ? "Empty" : "Delete",
    run: (query, task) => postAll("delete", { paths: rows.map((row) => row.path), ...options }, query, task),
    describe: (loss) => html`<${Loss} loss=${loss} rows=${rows} version=${options.version} />`,
    typed: (loss) => (isEmptying || ((loss.lost > 1 || loss.next) && rows.some((row) => row.type === "folder")) ? word : ""),
  });
  if (!done) return false;
  const canUndo = done.restorable > 0 && !done.lost && !options.version && rows.every((row) => row.kind !== "entry");
  const text = done.next ? `Stopped after deleting ${many(done.files, "file")}`
    : done.locked ? `Deleted ${many(done.files, "file")}; kept ${count(done.locked)} locked`
      : `${isEmptying ? "Emptied" : "Deleted"} ${name}`;
  toast(text, { action: canUndo && { label: "Undo", run: () => restoreRows(rows) } });
  return true;
}

const describeRestore = (found) => html`
  <p>This restores <b>${found.next && "at least "}${many(found.files, "file")}</b> (${size(found.bytes)}):
    ${" "}all that was ever deleted there and is still kept. Nothing is overwritten.</p>
  <${Examples} ...${found} />`;

// An entry of a stored directory comes back from the version of the pin that its row names.
async function recover(rows, version, query, task) {
  const total = { files: 0 };
  for (const row of rows.filter(({ kind }) => kind === "entry" && !query.dry_run)) {
    total.files += (await postAll("recover", { paths: [row.path], version: row.version })).files;
  }
  const paths = rows.filter(({ kind }) => kind !== "entry").map((row) => row.path);
  return paths.length ? postAll("recover", { paths, version }, query, task) : total;
}

// A folder may bring back more than the user has in mind, so that is shown first.
export async function restoreRows(rows, { version } = {}) {
  const run = (query, task) => recover(rows, version, query, task);
  const question = { title: `Restore ${subject(rows)}?`, action: "Restore", kind: "primary", run, describe: describeRestore };
  const hasFolder = rows.some((row) => ["prefix", "bucket"].includes(row.kind));
  const done = await (hasFolder ? confirmLoss(question) : run({}).catch(toastError));
  if (!done) return false;
  toast(done.next ? `Stopped after restoring ${many(done.files, "file")}`
    : done.files ? `Restored ${subject(rows)}` : "There was nothing to restore");
  return done.files > 0;
}
