// The nodes and their disks, and how a node is invited, drained and forgotten.

import { api, may, useApi } from "./api.js";
import { confirmChange } from "./changes.js";
import { Disk, State } from "./cluster_disks.js";
import { Badge, Button, Copyable, Field, Form, IconButton, Meter, toast, toastError } from "./components.js";
import { Dialog } from "./dialogs.js";
import { html, useState } from "./lib.js";
import { ago, count, sentence, size } from "./text.js";

const DRAIN_REFRESH_MS = 2000;
const LIFETIMES = [[600, "10 minutes"], [3600, "An hour"], [86400, "A day"]];

export function Invitation({ close }) {
  const [lifetime, setLifetime] = useState(3600);
  const [once, setOnce] = useState(true);
  const [invitation, setInvitation] = useState(null);
  const body = { expires_s: Number(lifetime), once };
  const create = async () => setInvitation(await api("invitations", { method: "POST", body }));
  if (invitation) {
    const machines = invitation.once ? "one machine" : "any number of machines";
    return html`<${Dialog} key="command" title="Invite a node" size="wide" onClose=${close}>
      <${Copyable} label="Install p2pfs on the new machine, and run this there" text=${invitation.command}
        help="Keep it secret. It admits ${machines}, and expires ${ago(invitation.expires)}." />
      ${invitation.note && html`<p class="help">${sentence(invitation.note)}</p>`}
      <div class="buttons"><${Button} kind="primary" onClick=${close}>Done<//></div>
    <//>`;
  }
  return html`<${Dialog} key="form" title="Invite a node" onClose=${close}>
    <${Form} submit="Create invitation" onSubmit=${create} onCancel=${close}>
      <p>Whoever has the invitation can join as a node, and then read and change everything in the cluster.</p>
      <${Field} label="Valid for" name="lifetime" options=${LIFETIMES} value=${lifetime} onValue=${setLifetime} />
      <${Field} label="For one machine only" name="once" type="checkbox" value=${once} onValue=${setOnce} />
    <//>
  <//>`;
}

function RaftRole({ node }) {
  const detail = { ok: `, lag ${count(node.lag ?? 0)}`, unusable: ", ledger unusable" }[node.state] ?? "";
  const tone = node.state === "unusable" ? "bad" : node.role === "leader" ? "good" : "";
  return html`<${Badge} tone=${tone}><span class="unseen">Raft </span>${node.role}${detail}<//>`;
}

function DrainProgress() {
  const { data } = useApi("drain", {}, { everyMs: DRAIN_REFRESH_MS });
  const text = data?.is_drained ? "Drained: the other nodes hold everything. Stop this node, and it leaves the cluster."
    : data && `${size(data.left_bytes)} left to move. ${sentence(data.waits_for ?? "")}`;
  return html`<p class="help" id="drain" role="status">${text}</p>`;
}

async function drain({ id, name }) {
  const question = { title: `Drain ${name}?`, action: "Drain" };
  const request = { path: "drain", method: "POST", query: { node: id } };
  if (await confirmChange(request, question)) toast(`Started to drain ${name}.`);
}

const cancelDrain = ({ id, name }) => api("drain", { method: "DELETE", query: { node: id } })
  .then(() => toast(`Cancelled the drain of ${name}.`), toastError);

async function forget({ id, name }) {
  const question = { title: `Forget ${name}?`, action: "Forget", typed: name };
  if (await confirmChange({ path: `peers/${id}`, method: "DELETE" }, question)) toast(`Forgot ${name}.`);
}

// A node drains and scrubs only itself, so another live node gets a link to its own console.
function Action({ peer, url, isAlone }) {
  const button = (label, run) => may("administer") && html`
    <${Button} kind="small" aria-label="${label}: ${peer.name}" onClick=${() => run(peer)}>${label}<//>`;
  if (peer.self && peer.state === "draining") return button("Cancel drain", cancelDrain);
  if (peer.self) return !isAlone && button("Drain", drain);
  if (["dead", "away"].includes(peer.state)) return button("Forget", forget);
  // The URL is another node's text.
  return /^https?:\/\//.test(url) && html`<${IconButton} icon="external" label="Open its console" of=${peer.name}
    href="${url.replace(/\/$/, "")}/cluster" target="_blank" rel="noreferrer" />`;
}

function Node({ peer, raft, disks, url, isAlone }) {
  const room = peer.free == null ? 0 : peer.used + peer.free;
  const facts = [peer.zone && `zone ${peer.zone}`, peer.version && `version ${peer.version}`];
  return html`<li data-state=${peer.state}>
    <span class="dot" aria-hidden="true"></span>
    <div class="badges">
      <b><bdi>${peer.name}</bdi></b>${peer.self && html`<span class="help">this node</span>`}
      <${State} state=${peer.state} normal="alive" />${raft && html`<${RaftRole} node=${raft} />`}
    </div>
    <div class="action"><${Action} peer=${peer} url=${url} isAlone=${isAlone} /></div>
    <${Meter} share=${room ? peer.used / room : 0} label="Used space on ${peer.name}" />
    <p class="details">
      <span>${facts.filter(Boolean).join(" · ")}</span>
      <span class="room">${room ? `${size(peer.used)} of ${size(room)}` : "capacity unknown"}</span>
    </p>
    ${disks.length > 0 && html`
      <ul class="disks" aria-label="Disks of ${peer.name}">
        ${disks.map((disk) => html`<${Disk} disk=${disk} isOwn=${peer.self} />`)}
      </ul>`}
    ${peer.self && peer.state === "draining" && html`<${DrainProgress} />`}
  </li>`;
}

export function Nodes({ status, peers, consoles }) {
  const raftNodes = new Map(status.ledger?.nodes?.map((node) => [node.id, node]));
  const disks = new Map(peers.map((peer) => [peer.id, []]));
  for (const disk of status.disks ?? []) disks.get(disk.node_id)?.push(disk);
  return html`<section class="card" id="nodes" aria-labelledby="nodes-title">
    <h2 id="nodes-title">Nodes <span class="count">${count(peers.length)}</span></h2>
    <ul id="node-list" tabindex="0" aria-labelledby="nodes-title">${peers.map((peer) => html`
      <${Node} key=${peer.id} peer=${peer} raft=${raftNodes.get(peer.id)} disks=${disks.get(peer.id)}
        url=${consoles[peer.id]} isAlone=${peers.length === 1} />`)}
    </ul>
  </section>`;
}
