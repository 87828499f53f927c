// A node's disks, and how one is drained, forgotten, added and replaced.

import { api, may } from "./api.js";
import { FormDialog } from "./changes.js";
import { Badge, Button, toast, toastError } from "./components.js";
import { confirmLoss, Dialog, openDialog } from "./dialogs.js";
import { html } from "./lib.js";
import { count, size } from "./text.js";
import { asSentence, isAway, withCode } from "./verdict.js";

const COUNTED_STATES = new Set(["ok", "full", "draining", "drained", "read-only"]);
const RELOAD = "run `systemctl reload p2pfs-node`";
const GUIDE = {
  "Add a disk": [
    "Mount it on the node's machine, say at `/mnt/e`, with `nofail` in `/etc/fstab`.",
    "As root, run `mountpoint /mnt/e && install -d -o p2pfs -g p2pfs -m 0700 /mnt/e/p2pfs`.",
    `Add that directory to \`[storage] disks\` in \`/etc/p2pfs/node.ini\`, and ${RELOAD}. It fills by itself.`,
  ],
  "Replace a disk that still works": [
    "Add the new disk, then press Drain on the old one.",
    `When it is drained, remove it from \`[storage] disks\`, ${RELOAD}, and unmount it.`,
  ],
  "Replace a dead disk": [
    "Unmount it, and press Forget. If that names files which would be lost, first try to bring the disk back.",
    `Mount the new disk in its place, create the directory as above, and ${RELOAD}.`,
  ],
};

export const DiskGuide = ({ close }) => html`<${Dialog} title="Add or replace a disk" size="wide" onClose=${close}>
  ${Object.entries(GUIDE).map(([title, steps]) => html`<section class="guide">
    <h3>${title}</h3><ol>${steps.map((step) => html`<li>${withCode(step)}</li>`)}</ol>
  </section>`)}
  <p class="help">Drain and Forget are in the console of the node that has the disk.</p>
<//>`;

const Drain = ({ disk, close }) => html`<${FormDialog} title="Drain ${disk.path}?" submit="Drain" close=${close}
  save=${() => api(`disks/${disk.id}/drain`, { method: "POST" })}>
  <p>Its ${size(disk.used_bytes)} move to the other disks of <bdi>${disk.node}</bdi>, and it takes no new data.
    Everything stays readable, and you can cancel at any time.</p>
<//>`;

const drain = async (disk) => (await openDialog(Drain, { disk })) && toast(`Started to drain ${disk.path}.`);

const cancelDrain = (disk) => api(`disks/${disk.id}/drain`, { method: "DELETE" })
  .then(() => toast(`${disk.path} is in use again.`), toastError);

const describeLoss = ({ impact: { warnings, files, file_count: total } }) => html`
  ${warnings.length ? warnings.map((text) => html`<p><b>${withCode(asSentence(text))}.</b></p>`)
    : html`<p>No loss is to be expected: every file can be read without this disk.</p>`}
  ${total > 0 && html`<ul>
    ${files.map((file) => html`<li><bdi>${file.name || file.cid}</bdi></li>`)}
    ${total > files.length && html`<li>and ${count(total - files.length)} more</li>`}
  </ul>`}
  <p>The node stops waiting for the disk. Nothing on it is deleted.</p>`;

async function forget(disk) {
  const isDone = await confirmLoss({
    title: `Forget ${disk.path}?`, action: "Forget", describe: describeLoss,
    run: (query) => api(`disks/${disk.id}`, { method: "DELETE", query }),
    typed: ({ impact }) => impact.warnings.length > 0 && disk.path,
  });
  if (isDone) toast(`Forgot ${disk.path}. Create it on a new disk or remove it from [storage] disks, then reload the node.`);
}

function actions(disk) {
  if (!disk.id || disk.id === "data_dir") return {};
  if (isAway(disk)) return { Forget: forget };
  return {
    ok: { Drain: drain }, full: { Drain: drain }, draining: { "Cancel drain": cancelDrain },
    drained: { "Use again": cancelDrain, Forget: forget },
  }[disk.state] ?? {};
}

export const State = ({ state, normal }) => (state === normal ? html`<span class="unseen">${state}</span>`
  : html`<${Badge} tone=${/^(drain|suspect|full)/.test(state) ? "warn" : "bad"}>${state}<//>`);

export function Disk({ disk, isOwn }) {
  const room = COUNTED_STATES.has(disk.state) ? disk.used_bytes + disk.free_bytes : 0;
  const space = disk.state.startsWith("drain") ? `${size(disk.used_bytes)} left to move`
    : room > 0 && `${size(disk.used_bytes)} of ${size(room)}`;
  return html`<li title=${disk.reason ? `${disk.path}: ${disk.reason}` : disk.path}>
    <div>
      <span class="path">${disk.path}</span><${State} state=${disk.state} normal="ok" />
      <span class="room">${space}</span>
    </div>
    ${isOwn && may("administer") && Object.entries(actions(disk)).map(([label, run]) => html`
      <${Button} kind="small" aria-label="${label}: ${disk.path}" onClick=${() => run(disk)}>${label}<//>`)}
  </li>`;
}
