// A node's disks, and how one is drained, forgotten, added and replaced.

import { api, may } from "./api.js";
import { FormDialog } from "./changes.js";
import { Badge, Button, toast, toastError } from "./components.js";
import { confirmLoss, Dialog, openDialog } from "./dialogs.js";
import { html } from "./lib.js";
import { count, size } from "./text.js";
import { asSentence, isAway, withCode } from "./verdict.js";

const COUNTED_STATES = new Set(["ok", "full", "draining", "drained", "read-only"]);
const MOUNT = "Format the new disk and mount it on the node's machine, say at `/mnt/e`, with `nofail` in `/etc/fstab`.";
const GUIDE = {
  "Add a disk": [MOUNT, "Run `sudo p2pfs-cli disk add /mnt/e` there."],
  "Replace a disk": [
    `${MOUNT} If the old one is dead, the new one can take its mount point.`,
    "Run `sudo p2pfs-cli disk replace OLD /mnt/e` there, with the old disk's path as OLD.",
    "Keep the old disk until the status is healthy.",
  ],
  "Remove a disk": [
    "Press Drain, and wait until it is drained.",
    "Remove it from `[storage] disks` in `/etc/p2pfs/node.ini`, run `systemctl reload p2pfs-node`, and unmount it.",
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
  if (isDone) toast(`Forgot ${disk.path}. Replace it with p2pfs-cli disk replace, or remove it from [storage] disks.`);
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
  : html`<${Badge} tone=${state === "away" ? "" : /^(drain|suspect|full)/.test(state) ? "warn" : "bad"}>${state}<//>`);

function Hardware({ disk }) {
  const facts = [
    disk.device, disk.model, disk.serial && `serial number ${disk.serial}`, disk.errors === 0 && "no errors",
    disk.smart === "passed" && "SMART passed",
  ].filter(Boolean);
  const warnings = [
    disk.failing && ["bad", `Failing: ${disk.failing}`],
    disk.errors > 0 && ["warn", `${count(disk.errors)} ${disk.errors === 1 ? "error" : "errors"}`],
    disk.smart_reason && [disk.smart === "failing" ? "bad" : "warn", `SMART: ${disk.smart_reason}`],
    disk.device_group && ["warn", "On one device with another disk, so they fail together"],
  ].filter(Boolean);
  return html`<p class="hardware">
    <bdi>${facts.join(" · ")}</bdi>${warnings.map(([tone, text]) => html`<b class=${tone}>${text}</b>`)}
  </p>`;
}

export function Disk({ disk, isOwn }) {
  const room = COUNTED_STATES.has(disk.state) ? disk.used_bytes + disk.free_bytes : 0;
  const space = disk.state.startsWith("drain") ? `${size(disk.used_bytes)} left to move`
    : room > 0 && `${size(disk.used_bytes)} of ${size(room)}`;
  return html`<li title=${disk.reason ? `${disk.path}: ${disk.reason}` : disk.path}>
    <div>
      <span class="path">${disk.path}</span><${State} state=${disk.state} normal="ok" />
      <span class="room">${space}</span>
      <${Hardware} disk=${disk} />
    </div>
    ${isOwn && may("administer") && Object.entries(actions(disk)).map(([label, run]) => html`
      <${Button} kind="small" aria-label="${label}: ${disk.path}" onClick=${() => run(disk)}>${label}<//>`)}
  </li>`;
}
