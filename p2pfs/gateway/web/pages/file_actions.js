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
export async function postAll(route, body, query = {}, { signal, onPart } = {}) {
  if (query.dry_run) return api(route, { method: "POST", body, query });
  // A request that fails may have changed some files too.
  const send = (after) => api(route, { method: "POST", body: { ...body, after } }).finally(filesChanged);
  const total = await send();
  while (total.next && !signal?.aborted) {
    onPart?.(total);
    const part = await send(total.next);
    for (const field of SUMS) if (field in part) total[field] = add(total[field], part[field]);
    total.next = part.next;
  }
  return total;
}

export const subject = (rows) => (rows.length === 1 ? nameOf(rows[0].path) : many(rows.length, "item"));

function Loss({ loss, rows, version }) {
  const atLeast = loss.next ? "at least " : "";
  const part = (number) => (number < loss.files ? `${count(number)} of them` : loss.files === 1 && !loss.next ? "It" : "They");
  const until = loss.until ? ` until ${dateTime(loss.until)}` : "";
  const where = rows.every((row) => row.kind === "entry") ? "from the folder's earlier versions"
    : version ? "from the list of versions" : "under Removed";
  const isListed = rows.length > 1 || rows[0].type === "folder";
  return html`
    <p>This deletes <b>${atLeast}${many(loss.files, "file")}</b> (${size(loss.bytes)}${
      loss.versions > loss.files && `, ${many(loss.versions, "version")}`}).</p>
    ${isListed && loss.examples.length > 0 && html`<ul class="examples">
      ${loss.examples.map((path) => html`<li><bdi>${path}</bdi></li>`)}
      ${loss.files > loss.examples.length && html`<li>and more</li>`}
    </ul>`}
    ${loss.lost > 0 && html`<p class="error"><b>${part(loss.lost)} cannot be restored.</b></p>`}
    ${loss.restorable > 0 && html`<p>${part(loss.restorable)} can be restored ${where}${until}.</p>`}
    ${loss.locked > 0 && html`<p>${many(loss.locked, "locked file stays", "locked files stay")}.</p>`}
    ${rows.some((row) => row.kind === "bucket") && html`<p>The bucket itself stays.</p>`}`;
}

// options: { version } for one version, or { permanent: true } for all versions of objects
export async function deleteRows(rows, options = {}) {
  const name = options.version ? `this version of ${subject(rows)}` : subject(rows);
  const done = await confirmLoss({
    title: `Delete ${name}${options.permanent ? " for good" : ""}?`,
    action: "Delete",
    run: (query) => postAll("delete", { paths: rows.map((row) => row.path), ...options }, query),
    describe: (loss) => html`<${Loss} loss=${loss} rows=${rows} version=${options.version} />`,
    typed: (loss) => ((loss.lost > 1 || loss.next) && rows.some((row) => row.type === "folder") ? "delete" : ""),
  });
  if (!done) return false;
  // Restoring a folder would also bring back what was deleted from it earlier.
  const canUndo = done.restorable > 0 && !done.lost && !options.version && rows.every((row) => ["pin", "object"].includes(row.kind));
  const text = done.locked ? `Deleted ${many(done.files, "file")}; kept ${count(done.locked)} locked` : `Deleted ${name}`;
  toast(text, { action: canUndo && { label: "Undo", run: () => restoreRows(rows) } });
  return true;
}

export async function restoreRows(rows, { version } = {}) {
  try {
    const done = await postAll("recover", { paths: rows.map((row) => row.path), version });
    toast(done.files ? `Restored ${subject(rows)}` : "There was nothing to restore");
    return done.files > 0;
  } catch (error) {
    toastError(error);
    return false;
  }
}
