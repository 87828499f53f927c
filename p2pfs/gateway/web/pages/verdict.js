// The cluster's verdict: as a word in the navigation, as a notice above other pages, and in full with its reasons.

import { html, useState } from "./lib.js";
import { live } from "./live.js";
import { many, sentence } from "./text.js";

const SIGNS = { healthy: "✓", degraded: "!", "at-risk": "!", lost: "✕", trouble: "?", waiting: "" };
const WORDS = {
  healthy: "Healthy", degraded: "Degraded", "at-risk": "At risk", lost: "Lost", trouble: "No answer", waiting: "Connecting",
};
const FIRST_REASONS = 3;

const isNearlyFull = (peer) => peer.state === "alive" && peer.free != null && peer.free < 0.1 * (peer.used + peer.free);

function headline(status, peers) {
  const full = peers.filter(isNearlyFull).length;
  const health = status.health ?? {};
  const dead = (status.members.dead ?? 0) + (status.members["no-disk"] ?? 0);
  const stripes = status.stripes ?? {};
  if (status.verdict === "lost" && stripes.lost) return "Lost: some stripes cannot be rebuilt";
  if (status.verdict === "at-risk" && stripes.unreachable) return "At risk: some stripes are unreachable";
  if (status.verdict === "at-risk" && stripes.at_risk) return "At risk: some stripes survive no further loss";
  if (status.verdict === "degraded" && stripes.degraded) return "Degraded: some stripes survive fewer losses";
  // The first reason is the worst.
  if (status.problems?.some((problem) => problem.text === status.reasons[0])) {
    return `${sentence(status.verdict.replace("-", " "))}: a node reports a problem`;
  }
  switch (status.verdict) {
    case "healthy":
      if (status.parity && !status.parity.survives) return `Healthy, but parity ${status.parity.code} is not possible`;
      if (stripes.stripes && !full) return "Healthy: all stripes and replicas are complete";
      if (!status.pins) return "Healthy, and nothing is stored yet";
      return full ? `Healthy, but ${many(full, "node is", "nodes are")} nearly full` : "Healthy: all blocks are fully replicated";
    case "lost": return "Lost: some blocks have no replica left";
    case "at-risk": return health.silent_blocks
      ? "At risk: some blocks are unreachable" : "At risk: some blocks have one replica left";
    default:
      if (status.shortage) return `Degraded: ${status.replicas_possible} of ${status.replicas} replicas`;
      if (health.below_blocks) return "Degraded: some blocks are under-replicated";
      return dead ? `Degraded: ${many(dead, "node is", "nodes are")} dead` : "Degraded: some state is still unknown";
  }
}

function summary(status) {
  const nodes = Object.values(status.members).reduce((sum, number) => sum + number, 0);
  const policy = status.parity ? `parity ${status.parity.code}`
    : `${many(status.replicas_possible, "replica")} of each block${status.stripes_text ? " outside stripes" : ""}`;
  return `${many(nodes, "node")}, ${policy}`;
}

export function useVerdict() {
  const { status, peers, isStale, heardAt, trouble } = live.use();
  if (isStale) {
    const age = heardAt ? [`Last updated ${heardAt.toLocaleString()}.`] : [];
    const reasons = [...age, trouble || "This page keeps trying to reach it."];
    return { verdict: "trouble", headline: "The node does not answer", reasons };
  }
  if (!status) return { verdict: "waiting", headline: "Connecting to the node …", reasons: [] };
  // A node's name keeps its case.
  const reasons = status.reasons.map((text) => (peers.some((peer) => text.startsWith(`${peer.name} `)) ? text : sentence(text)));
  return { verdict: status.verdict, headline: headline(status, peers), reasons: reasons.length ? reasons : [summary(status)] };
}

const Sign = ({ verdict }) => html`<span class="sign" aria-hidden="true">${SIGNS[verdict] ?? "!"}</span>`;

export function VerdictBadge() {
  const { verdict, headline: text } = useVerdict();
  const { status } = live.use();
  return html`<a id="health" href="/cluster" data-verdict=${verdict} title=${text}>
    <${Sign} verdict=${verdict} />
    <span><b aria-live="polite">${WORDS[verdict] ?? verdict}</b><small id="node">${status?.node}</small></span>
  </a>`;
}

export function VerdictNotice() {
  const { verdict, headline: text, reasons } = useVerdict();
  if (verdict === "healthy" || verdict === "waiting") return null;
  return html`<p id="notice" data-verdict=${verdict}>
    <${Sign} verdict=${verdict} /><span><b>${text}.</b> ${reasons[0]}</span><a href="/cluster">Details</a>
  </p>`;
}

export function Verdict() {
  const { verdict, headline: text, reasons } = useVerdict();
  const [isOpen, setOpen] = useState(false);
  return html`<section id="verdict" data-verdict=${verdict} aria-label="Cluster health">
    <${Sign} verdict=${verdict} />
    <div>
      <h2 id="headline" aria-live="polite">${text}</h2>
      <ul id="reasons">${(isOpen ? reasons : reasons.slice(0, FIRST_REASONS)).map((reason) => html`<li>${reason}</li>`)}</ul>
      ${reasons.length > FIRST_REASONS && html`
        <button id="all-reasons" class="link" type="button" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>
          ${isOpen ? "fewer" : `and ${reasons.length - FIRST_REASONS} more`}
        </button>`}
    </div>
  </section>`;
}
