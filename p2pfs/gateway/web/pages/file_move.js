// The dialog that renames or moves files and folders.

import { prefix, useApi } from "./api.js";
import { FormDialog } from "./changes.js";
import { Button, Field, toast } from "./components.js";
import { confirmLoss, Dialog, openDialog } from "./dialogs.js";
import { postAll, subject } from "./file_actions.js";
import { Icon } from "./icons.js";
import { html, useState } from "./lib.js";
import { addressOf, asFolder, bucketOf, nameOf, parentOf } from "./paths.js";
import { navigate } from "./router.js";
import { count, many, size } from "./text.js";

const LISTED_ROWS = 500;
const MAX_REASONS = 10;

// Offers the folders that continue what has been typed. Objects stay in buckets, and pins outside of them.
function Folders({ typed, moved, onPick }) {
  const before = typed.slice(0, typed.lastIndexOf("/") + 1);
  const path = /^s3:\/*$/.test(before) ? "" : before;
  const { data, error } = useApi("folder", { path, begins: typed.slice(before.length), limit: LISTED_ROWS });
  const fits = (row) => row.type === "folder" && !row.path.startsWith("ipfs://")
    && !bucketOf(row.path) === !bucketOf(moved[0].path) && !moved.some((other) => other.path === row.path);
  const folders = data?.rows.filter(fits) ?? [];
  const pick = (to, icon, text) => html`<button type="button" onClick=${() => onPick(to)}>
    <${Icon} name=${icon} /><bdi>${text}</bdi></button>`;
  const above = parentOf(path);
  return html`<div class="folders" role="group" aria-label="Folders">
    ${path && pick(above, "left", above || !bucketOf(path) ? `Up to ${nameOf(above)}` : "All buckets")}
    ${folders.map((row) => (row.kind === "bucket" ? pick(row.path + prefix, "bucket", row.name) : pick(row.path, "folder", row.name)))}
    ${data?.next ? html`<p class="help">Type the start of a name to find more.</p>`
      : (data || error) && !folders.length && html`<p class="help">${error?.message ?? "No folders here."}</p>`}
  </div>`;
}

const Skipped = ({ skipped }) => skipped.length > 0 && html`
  <p><b>${many(skipped.length, "file stays where it is", "files stay where they are")}:</b></p>
  <ul class="examples">
    ${skipped.slice(0, MAX_REASONS).map(({ path, reason }) => html`<li><bdi>${path}</bdi>: ${reason}</li>`)}
    ${skipped.length > MAX_REASONS && html`<li>and ${count(skipped.length - MAX_REASONS)} more</li>`}
  </ul>`;

const describe = (plan) => html`
  <p>This moves <b>${plan.next && "at least "}${many(plan.files, "file")}</b> (${size(plan.bytes)}).</p>
  ${plan.merges.slice(0, MAX_REASONS).map((path) => html`
    <p><b>The folder <bdi>${path}</bdi> exists already.</b> The files of both will be in it.</p>`)}
  ${plan.lost.map((text) => html`<p>${text}</p>`)}
  <${Skipped} skipped=${plan.skipped} />`;

const Outcome = ({ done, surprises, close }) => html`<${Dialog} title="Moved ${many(done.files, "file")}" onClose=${close}>
  <div class="loss">${surprises.map((text) => html`<p>${text}</p>`)}<${Skipped} skipped=${done.skipped} /></div>
  <div class="buttons"><${Button} kind="primary" onClick=${close}>Done<//></div>
<//>`;

function MoveForm({ rows, close }) {
  const [{ path }] = rows;
  const isOne = rows.length === 1;
  const [name, setName] = useState(nameOf(path));
  const [typed, setTyped] = useState(parentOf(path));
  const to = asFolder(typed);
  const isSameFolder = rows.every((row) => parentOf(row.path) === to);
  const action = isOne && isSameFolder ? "Rename" : "Move";
  const body = { paths: rows.map((row) => row.path), to, name: name === nameOf(path) ? null : name };
  async function save(task) {
    const plan = await postAll("move", body, { dry_run: true });
    if (!plan.files && !plan.next) throw new Error(plan.skipped[0]?.reason ?? "there is nothing left to move");
    const merge = plan.merges.length > 0;
    const verb = merge ? "Merge" : action;
    const question = { title: `${verb} ${subject(rows)}?`, action: verb, kind: "primary", run: async () => plan, describe };
    if ((merge || plan.lost.length || plan.skipped.length || plan.next) && !await confirmLoss(question)) return null;
    const done = await postAll("move", { ...body, merge }, {}, task).catch((error) => {
      throw Object.assign(error, { message: `${error.message}. Nothing is lost: try again to move what is left.` });
    });
    // The dry run looks only at the first files, and a policy or a rule may concern later ones.
    const surprises = done.lost.filter((text) => !plan.lost.includes(text));
    if (done.next) toast(`Stopped after ${many(done.files, "file")}. The same move continues from there.`);
    else if (surprises.length || done.skipped.length > plan.skipped.length) await openDialog(Outcome, { done, surprises });
    else toast(`${action}d ${done.skipped.length ? many(done.files, "file") : subject(rows)}`,
      { action: !isSameFolder && { label: "Open folder", run: () => navigate(addressOf(to)) } });
    return done;
  }
  return html`<${FormDialog} title="${isOne ? "Rename or move" : "Move"} ${subject(rows)}" submit=${action} save=${save}
    disabled=${(isSameFolder && body.name === null) || Boolean(bucketOf(path) && !to)} close=${close}>
    ${isOne && html`<${Field} label="Name" name="name" required value=${name} onValue=${setName} />`}
    <${Field} label="Folder" name="to" placeholder=${bucketOf(path) ? "Choose a bucket" : "The top of Files"}
      value=${typed} onValue=${setTyped} />
    <${Folders} typed=${typed} moved=${rows} onPick=${setTyped} />
    <p class="help">Type a new folder to create it. Nothing is overwritten. Share links do not follow.</p>
  <//>`;
}

export const isMovable = (row) => row.kind !== "bucket" && !row.removed && !row.path.startsWith("ipfs://");

export const moveRows = (rows) => openDialog(MoveForm, { rows });
