// The cluster's verdict: as a word in the navigation, as a notice above other pages, and as the overview's headline.

import { html } from "./lib.js";
import { live } from "./live.js";
import { many, sentence } from "./text.js";

const SIGNS = { healthy: "✓", degraded: "!", "at-risk": "!", lost: "✕", trouble: "?", waiting: "" };
const WORDS = {
  healthy: "Healthy", degraded: "Degraded", "at-risk": "At risk", lost: "Lost", trouble: "No answer", waiting: "Connecting",
};

export const isAway = (disk) => ["missing", "failed", "stalled"].includes(disk.state);
const isNearlyFull = (peer) => peer.state === "alive" && peer.free != null && peer.free < 0.1 * (peer.used + peer.free);

// Pins alone do not tell, since objects have none; nor do this node's blocks, since others may hold them all.
const isEmpty = (status, peers) => !status.pins && !status.blocks && !status.health?.live_blocks
  && !status.stripes?.stripes && !peers.some((peer) => peer.used);

function healthyHeadline(status, peers) {
  const full = peers.filter(isNearlyFull).length;
  const fullDisks = (status.disks ?? []).filter((disk) => disk.state === "full").length;
  if (full) return `Healthy, but ${peers.length > 1 ? `${many(full, "node is", "nodes are")} ` : ""}nearly full`;
  if (fullDisks) return `Healthy, but ${many(fullDisks, "disk is", "disks are")} full`;
  if (status.parity && !status.parity.survives) return `Healthy, but parity ${status.parity.code} is not possible`;
  if (isEmpty(status, peers)) return "Healthy, and nothing is stored yet";
  if (status.disks?.some((disk) => disk.device_group)) return "Healthy, but some disks are on one device";
  const isBare = status.replicas_kept < 2 && !status.parity && !status.stripes?.stripes;
  return isBare ? "Healthy, but without redundancy" : "Healthy: all data has its full redundancy";
}

function headline(status, peers) {
  if (status.verdict === "healthy") return healthyHeadline(status, peers);
  const [cause] = status.digest.issues;
  if (cause?.is_absence) return cause.what;
  const health = status.health ?? {};
  const dead = (status.members.dead ?? 0) + (status.members["no-disk"] ?? 0);
  const stripes = status.stripes ?? {};
  if (status.verdict === "lost" && stripes.lost) return "Lost: some data cannot be rebuilt";
  if (status.verdict === "at-risk" && stripes.unreachable) return "At risk: some data is unreachable";
  if (status.verdict === "at-risk" && stripes.at_risk) return "At risk: some data survives no further loss";
  if (status.verdict === "degraded" && stripes.degraded) return "Degraded: some data survives fewer losses";
  // The first reason is the worst.
  if (status.problems?.some((problem) => problem.text === status.reasons[0])) {
    return `${WORDS[status.verdict] ?? status.verdict}: a node reports a problem`;
  }
  switch (status.verdict) {
    case "lost": return "Lost: some blocks have no replica left";
    case "at-risk": return health.silent_blocks
      ? "At risk: some blocks are unreachable" : "At risk: some blocks have one replica left";
    default:
      if (status.shortage) return `Degraded: ${status.replicas_possible} of ${status.replicas} replicas`;
      if (health.below_blocks) return "Degraded: some blocks are under-replicated";
      return dead ? `Degraded: ${many(dead, "node is", "nodes are")} dead` : "Degraded: some state is still unknown";
  }
}

// A node's name keeps its case.
export const asSentence = (text) =>
  (live.get().peers.some((peer) => text.startsWith(peer.name)) || /^\w+_/.test(text) ? text : sentence(text));

// The node puts commands between backticks.
export const withCode = (text) =>
  text.split(/`([^`]+)`/).map((part, place) => (place % 2 ? html`<code>${part}</code>` : part));

export function useVerdict() {
  const { status, peers, isStale, heardAt, trouble } = live.use();
  if (isStale) {
    const age = heardAt ? [`Last updated ${heardAt.toLocaleString()}.`] : [];
    const reasons = [...age, trouble || "This page keeps trying to reach it."];
    return { verdict: "trouble", headline: "The node does not answer", reasons };
  }
  if (!status) return { verdict: "waiting", headline: "Connecting to the node …", reasons: [] };
  const { survival, issues, activity } = status.digest;
  return {
    verdict: status.verdict, headline: headline(status, peers), reasons: survival,
    cause: issues[0]?.is_absence ? survival[0] : issues[0]?.what ?? activity[0],
  };
}

const Sign = ({ verdict }) => html`<span class="sign" aria-hidden="true">${SIGNS[verdict] ?? "!"}</span>`;

export function VerdictBadge() {
  const { verdict, headline: text } = useVerdict();
  const { status } = live.use();
  return html`<a id="health" href="/" data-verdict=${verdict} title=${text}>
    <${Sign} verdict=${verdict} />
    <span><b aria-live="polite">${WORDS[verdict] ?? verdict}</b><small id="node">${status?.node}</small></span>
  </a>`;
}

export function VerdictNotice() {
  const { verdict, headline: text, reasons, cause } = useVerdict();
  if (verdict === "healthy" || verdict === "waiting") return null;
  return html`<p id="notice" data-verdict=${verdict}>
    <${Sign} verdict=${verdict} /><span><b>${text}.</b> ${cause ? withCode(asSentence(cause)) : reasons[0]}</span>
    <a href="/">Details</a>
  </p>`;
}

export function Verdict() {
  const { verdict, headline: text, reasons } = useVerdict();
  const tone = text.startsWith("Healthy, but") ? "degraded" : verdict;
  return html`<section id="verdict" data-verdict=${tone} aria-label="Cluster health">
    <${Sign} verdict=${tone} />
    <div>
      <h2 id="headline" aria-live="polite">${text}</h2>
      <ul id="reasons">${reasons.map((reason) => html`<li>${withCode(reason)}</li>`)}</ul>
    </div>
  </section>`;
}
