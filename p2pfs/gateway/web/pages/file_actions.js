// Deleting and restoring files. Each returns a true value if it changed something.

import { api } from "./api.js";
import { toast, toastError } from "./components.js";
import { confirmLoss } from "./dialogs.js";
import { html } from "./lib.js";
import { filesChanged } from "./live.js";
import { nameOf } from "./paths.js";
import { count, dateTime, many, size } from "./text.js";

const SUMS = ["files", "bytes", "versions", "restorable", "lost", "lost_bytes", "locked"];

// The node handles a bounded number of files in each request. A dry run stops after the first, and says "at least".
async function post(route, body, query = {}) {
  const total = await api(route, { method: "POST", body, query });
  while (total.next && !query.dry_run) {
    filesChanged();
    const part = await api(route, { method: "POST", body: { ...body, after: total.next } });
    for (const field of SUMS) total[field] += part[field];
    total.next = part.next;
  }
  if (!query.dry_run) filesChanged();
  return total;
}

const subject = (rows) => (rows.length === 1 ? nameOf(rows[0].path) : many(rows.length, "item"));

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
    run: (query) => post("delete", { paths: rows.map((row) => row.path), ...options }, query),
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
    const done = await post("recover", { paths: rows.map((row) => row.path), version });
    toast(done.files ? `Restored ${subject(rows)}` : "There was nothing to restore");
    return done.files > 0;
  } catch (error) {
    toastError(error);
    return false;
  }
}
