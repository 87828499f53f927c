// The cluster in detail, as this node sees it: nodes and disks, mirrors, shards, maintenance and Raft.

import { api, may } from "./api.js";
import { DiskGuide } from "./cluster_disks.js";
import { useDoctor } from "./cluster_doctor.js";
import { Mirrors } from "./cluster_mirrors.js";
import { Invitation, Nodes } from "./cluster_nodes.js";
import { Shards } from "./cluster_shards.js";
import { isStuck, repairText, scrubText } from "./cluster_work.js";
import { Button, PageHeader, toast, toastError } from "./components.js";
import { openDialog } from "./dialogs.js";
import { html } from "./lib.js";
import { live } from "./live.js";
import { Latency } from "./plots.js";
import { many, sentence, size } from "./text.js";

function parityText(status) {
  const notes = (status.parity_notes ?? []).filter((note) => !note.is_wrong).map((note) => `${note.what}; ${note.do}`);
  return [status.parity_text, ...notes].filter(Boolean).map(sentence).join(". ");
}

const ledgerText = ({ leader, voters }) => `${leader ? `Leader ${leader}` : "No leader"}; voters ${voters.join(", ")}`;

function Maintenance({ status, self }) {
  const scrub = () => api("scrub", { method: "POST", query: { node: self.id } })
    .then(() => toast(`Started to verify all blocks on ${self.name}.`), toastError);
  const rows = [
    ["repair", "Repair", repairText(status)],
    ["scrub", "Scrub", scrubText(status.scrub)],
    ["stored", "Stored", `${size(status.stored_bytes)} in ${many(status.blocks, "block")} on this node`],
    ["stripes", "Stripes", status.stripes_text],
    ["parity", "Parity", parityText(status)],
    ["ledger", "Raft", status.ledger && ledgerText(status.ledger)],
  ];
  return html`<section class="card" id="maintenance" aria-labelledby="maintenance-title">
    <div class="card-head">
      <h2 id="maintenance-title">Maintenance</h2>
      ${may("administer") && self && html`<${Button} kind="small" disabled=${status.scrub?.is_running} onClick=${scrub}
        title="Verify all blocks on ${self.name}">Scrub now<//>`}
    </div>
    <dl>${rows.map(([id, label, text]) => text && html`<div><dt>${label}</dt><dd id=${id}>${text}</dd></div>`)}</dl>
  </section>`;
}

// What the legend of the shards says instead of its usual words.
function shardLabels(status) {
  const labels = status.stripes_text ? { whole: "complete", single: "no further loss survived" } : {};
  if (isStuck(status)) labels.below = "degraded, no spare to repair onto";
  if (status.shortage) {
    labels.below = `with ${status.replicas_possible} of ${status.replicas} replicas, no node for more`;
  }
  return labels;
}

function Panels({ status, peers, shards, traffic }) {
  const doctor = useDoctor(status, peers, peers.length > 1); // for the addresses of the other consoles
  return html`<div id="panels">
    <${Mirrors} status=${status} />
    <${Nodes} status=${status} peers=${peers} consoles=${doctor.data?.consoles ?? {}} />
    <${Shards} shards=${shards} labels=${shardLabels(status)} />
    <${Maintenance} status=${status} self=${peers.find((peer) => peer.self)} />
    <${Latency} traffic=${traffic} />
  </div>`;
}

export default function Cluster() {
  const state = live.use();
  return html`
    <${PageHeader} title="Cluster">
      ${may("administer") && html`
        <${Button} onClick=${() => openDialog(DiskGuide)}>Add or replace a disk<//>
        <${Button} kind="primary" icon="plus" onClick=${() => openDialog(Invitation)}>Invite a node<//>`}
    <//>
    ${state.status && html`<${Panels} ...${state} />`}`;
}
