// The cluster as this node sees it: the verdict, mirrors, nodes, shards, maintenance, traffic, and what doctor finds.

import { api, may, useLoad } from "./api.js";
import { Doctor } from "./cluster_doctor.js";
import { Mirrors } from "./cluster_mirrors.js";
import { Invitation, Nodes } from "./cluster_nodes.js";
import { Shards } from "./cluster_shards.js";
import { Button, PageHeader, toast, toastError } from "./components.js";
import { openDialog } from "./dialogs.js";
import { html } from "./lib.js";
import { live } from "./live.js";
import { Latency, Throughput } from "./plots.js";
import { duration, many, sentence, size } from "./text.js";
import { Verdict } from "./verdict.js";

const isStuck = (status) => !status.left_bytes && Boolean(status.stripes?.degraded || status.stripes?.at_risk);

function repairText(status) {
  if (status.left_bytes) {
    const time = status.time_to_go_s == null ? "time unknown" : `${duration(status.time_to_go_s)} to go`;
    return `${size(status.left_bytes)} to copy, ${time}`;
  }
  if (status.shortage) return "Not possible until there is another node";
  return isStuck(status) ? "Not possible until there is another disk or node" : "Nothing to do";
}

function scrubText(state) {
  if (!state) return "Not known";
  const bad = state.bad_blocks ? `; ${many(state.bad_blocks, "bad block")} found` : "";
  const progress = state.total ? `, ${Math.floor((100 * state.done) / state.total)} % done` : "";
  if (state.is_running) return `Running now${progress}${bad}`;
  if (state.oldest_s == null) return `First round under way, done within ${duration(state.period_s)}${bad}`;
  const left = state.period_s - state.oldest_s;
  const next = left > 0 ? `next round done in ${duration(left)}` : "behind schedule";
  return `All blocks verified in the last ${duration(Math.max(60, state.oldest_s))}, ${next}${bad}`;
}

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
  // Doctor asks every node, so it runs again only on request, or when the verdict or a node's state changes.
  const doctor = useLoad((signal) => api("doctor", { signal }), [status.verdict, peers.map((peer) => peer.state)]);
  return html`<div id="panels">
    <${Mirrors} status=${status} />
    <${Nodes} status=${status} peers=${peers} consoles=${doctor.data?.consoles ?? {}} />
    <${Shards} shards=${shards} labels=${shardLabels(status)} />
    <${Maintenance} status=${status} self=${peers.find((peer) => peer.self)} />
    <${Throughput} traffic=${traffic} />
    <${Latency} traffic=${traffic} />
    <${Doctor} report=${doctor} />
  </div>`;
}

export default function Cluster() {
  const state = live.use();
  return html`
    <${PageHeader} title="Cluster">
      ${may("administer") && html`
        <${Button} kind="primary" icon="plus" onClick=${() => openDialog(Invitation)}>Invite a node<//>`}
    <//>
    <${Verdict} />
    ${state.status && html`<${Panels} ...${state} />`}`;
}
