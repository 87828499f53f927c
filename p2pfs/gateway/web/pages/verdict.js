// The cluster's verdict: as a word in the navigation, as a notice above other pages, and as the overview's headline.

import { loginEnded } from "./api.js";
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

// What keeps a healthy cluster from being green, or nothing.
function reservation(status, peers) {
  const full = peers.filter(isNearlyFull).length;
  const fullDisks = (status.disks ?? []).filter((disk) => disk.state === "full").length;
  const { parity, stripes, replicas, replicas_kept: kept } = status;
  if (full) return `${peers.length > 1 ? `${many(full, "node is", "nodes are")} ` : ""}nearly full`;
  if (fullDisks) return `${many(fullDisks, "disk is", "disks are")} full`;
  if (parity && !parity.survives) return `parity ${parity.code} is not possible`;
  if (status.disks?.some((disk) => disk.device_group && disk.state !== "drained")) return "some disks are on one device";
  if (isEmpty(status, peers)) return "";
  if (!parity && kept < 2 && !stripes?.stripes && !status.away) return "without redundancy";
  if (!parity && kept < replicas && !status.away) return `with only ${kept} of ${replicas} replicas`;
  if (stripes?.survival?.disks < (parity?.survives.disks ?? 1)) return "some data survives fewer losses";
  return inShort(status.digest.issues[0]?.what ?? "");
}

// The first clause, without brackets. The list of problems has the rest.
const inShort = (text) => text.replace(/ \([^()]*\)/g, "").split(/[:;.] /)[0].replaceAll("`", "");

function worstFault(status) {
  const { verdict, digest } = status;
  const health = status.health ?? {};
  const dead = (status.members.dead ?? 0) + (status.members["no-disk"] ?? 0);
  const stripes = status.stripes ?? {};
  if (verdict === "lost" && stripes.lost) return "some data cannot be rebuilt";
  if (verdict === "at-risk" && stripes.unreachable) return "some data is unreachable";
  if (verdict === "at-risk" && stripes.at_risk) return "some data survives no further loss";
  if (verdict === "degraded" && stripes.degraded) return "some data survives fewer losses";
  const [worst] = status.reasons;
  if (status.problems?.some((problem) => problem.text === worst)) {
    // Work in hand is no cause while there is a problem to name.
    return inShort(digest.activity.includes(worst) ? digest.issues[0]?.what ?? worst : worst);
  }
  switch (verdict) {
    case "lost": return "some blocks have no replica left";
    case "at-risk": return health.silent_blocks ? "some blocks are unreachable" : "some blocks have one replica left";
    default:
      if (status.shortage) return `${status.replicas_possible} of ${status.replicas} replicas`;
      if (health.below_blocks) return "some blocks are under-replicated";
      return dead ? `${many(dead, "node is", "nodes are")} dead` : "some state is still unknown";
  }
}

// `tone` is the verdict whose colour is shown.
function headline(status, peers) {
  const { verdict, digest: { issues: [first] } } = status;
  if (verdict !== "healthy") {
    return { tone: verdict, headline: first?.is_absence ? first.what : `${WORDS[verdict] ?? verdict}: ${worstFault(status)}` };
  }
  const but = reservation(status, peers);
  if (but) return { tone: "degraded", word: "Caution", headline: `Healthy, but ${but}` };
  const away = status.away && `Healthy, while ${many(status.away.members.length, "node is", "nodes are")} away`;
  const text = isEmpty(status, peers) ? "Healthy, and nothing is stored yet"
    : away ?? "Healthy: all data has its full redundancy";
  return { tone: verdict, headline: text };
}

// A node's name keeps its case.
export const asSentence = (text) =>
  (live.get().peers.some((peer) => text.startsWith(peer.name)) || /^\w+_/.test(text) ? text : sentence(text));

// The node puts commands between backticks.
export const withCode = (text) =>
  text.split(/`([^`]+)`/).map((part, place) => (place % 2 ? html`<code>${part}</code>` : part));

export function useVerdict() {
  const { status, peers, isStale, heardAt, trouble } = live.use();
  if (loginEnded.use()) return { verdict: "trouble", word: "Logged out", headline: "Your login has ended", reasons: [] };
  if (isStale) {
    const age = heardAt ? [`Last updated ${heardAt.toLocaleString()}.`] : [];
    const reasons = [...age, trouble || "This page keeps trying to reach it."];
    return { verdict: "trouble", headline: "The node does not answer", reasons };
  }
  if (!status) return { verdict: "waiting", headline: "Connecting to the node …", reasons: [] };
  const { survival, issues, activity } = status.digest;
  return {
    verdict: status.verdict, ...headline(status, peers), reasons: survival,
    cause: issues[0]?.is_absence ? survival[0] : issues[0]?.what ?? activity[0],
  };
}

const Sign = ({ verdict }) => html`<span class="sign" aria-hidden="true">${SIGNS[verdict] ?? "!"}</span>`;

export function VerdictBadge() {
  const { verdict, tone = verdict, word = WORDS[verdict] ?? verdict, headline: text } = useVerdict();
  const { status } = live.use();
  return html`<a id="health" href="/" data-verdict=${tone} title=${text}>
    <${Sign} verdict=${tone} />
    <span><b aria-live="polite">${word}</b><small id="node">${status?.node}</small></span>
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
  const { verdict, tone = verdict, headline: text, reasons } = useVerdict();
  return html`<section id="verdict" data-verdict=${tone} aria-label="Cluster health">
    <${Sign} verdict=${tone} />
    <div>
      <h2 id="headline" aria-live="polite">${text}</h2>
      <ul id="reasons">${reasons.map((reason) => html`<li>${withCode(reason)}</li>`)}</ul>
    </div>
  </section>`;
}
