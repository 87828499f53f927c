// The verdict, the nodes, the map of shards, and what the upkeep does.

import { byId, count, duration, make, many, meter, size, write } from "./text.js";

const SIGNS = { healthy: "✓", degraded: "!", "at-risk": "!", lost: "✕", trouble: "?", waiting: "" };

function headline(status) {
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

let names = new Set();
let full = 0;

function sentence(text) {
  return names.has(text.split(" ")[0]) ? text : text.charAt(0).toUpperCase() + text.slice(1);
}

export function showStatus(status) {
  const inAll = Object.values(status.members).reduce((sum, number) => sum + number, 0);
  const policy = status.parity ? `parity ${status.parity.code}`
    : `${many(status.replicas_possible, "replica", "replicas")} of each block${status.stripes_text ? " outside stripes" : ""}`;
  const summary = `${many(inAll, "node")}, ${policy}`;
  setVerdict(status.verdict, headline(status), status.reasons.length ? status.reasons.map(sentence) : [summary]);
  write(byId("node"), status.node);
  document.title = `${status.verdict === "healthy" ? "" : `${status.verdict}: `}${status.node} · p2pfs`;
  const left = status.left_bytes ?? 0;
  const going = status.time_to_go_s == null ? "time unknown" : `${duration(status.time_to_go_s)} to go`;
  const isStuck = !left && Boolean(status.stripes?.degraded || status.stripes?.at_risk);
  const idle = status.shortage ? "Not possible until there is another node"
    : isStuck ? "Not possible until there is another disk or node" : "Nothing to do";
  write(byId("repair"), left ? `${size(left)} to copy, ${going}` : idle);
  showLedger(status.ledger);
  showParity(status);
  showDisks(status.disks ?? []);
  const below = isStuck ? "degraded, no spare to repair onto" : BEING_MADE;
  nameKind(3, status.shortage ? `with ${status.replicas_possible} of ${status.replicas} replicas, no node for more` : below);
  write(byId("scrub"), scrub(status.scrub));
  write(byId("stored"), `${size(status.stored_bytes)} in ${many(status.blocks, "block")} on this node`);
}

function showParity(status) {
  const notes = (status.parity_notes ?? []).filter((note) => !note.is_wrong).map((note) => `${note.what}; ${note.do}`);
  const texts = { stripes: status.stripes_text, parity: [status.parity_text, ...notes].filter(Boolean).map(sentence).join(". ") };
  for (const [id, text] of Object.entries(texts)) {
    byId(id).parentElement.hidden = !text;
    write(byId(id), text ?? "");
  }
  nameKind(2, status.stripes_text ? "complete" : "fully replicated");
  nameKind(4, status.stripes_text ? "no further loss survived" : "one replica left");
}

let ledgerNodes = [];
let lastPeers = [];

function showLedger(ledger) {
  byId("ledger").parentElement.hidden = !ledger;
  if (ledger) write(byId("ledger"), `${ledger.leader ? `Leader ${ledger.leader}` : "No leader"}; voters ${ledger.voters.join(", ")}`);
  const nodes = ledger?.nodes ?? [];
  if (JSON.stringify(nodes) === JSON.stringify(ledgerNodes)) return;
  ledgerNodes = nodes;
  showPeers(lastPeers);
}

let disks = [];

function showDisks(reported) {
  if (JSON.stringify(reported) === JSON.stringify(disks)) return;
  disks = reported;
  showPeers(lastPeers);
}

const COUNTED_STATES = new Set(["ok", "full", "draining", "drained", "read-only"]);

function diskList(peer) {
  const own = disks.filter((disk) => disk.node_id === peer.id);
  if (!own.length) return null;
  return make("div", { class: "disks", role: "list", "aria-label": `Disks of ${peer.name}` }, ...own.map((disk) => {
    const room = COUNTED_STATES.has(disk.state) ? disk.used_bytes + disk.free_bytes : 0;
    return make("div", { role: "listitem", title: disk.reason ? `${disk.path}: ${disk.reason}` : disk.path },
      make("span", { class: "path" }, disk.path),
      make("span", { class: disk.state === "ok" ? "unseen" : "tag state" }, disk.state),
      room ? make("span", { class: "quiet" }, `${size(disk.used_bytes)} of ${size(room)}`) : null);
  }));
}

function ledgerTag(peer) {
  const node = ledgerNodes.find((one) => one.id === peer.id);
  if (!node) return null;
  const detail = { ok: `, lag ${count(node.lag ?? 0)}`, unusable: ", ledger unusable" }[node.state] ?? "";
  return make("span", { class: node.state === "unusable" ? "tag state" : "tag" }, node.role + detail);
}

export function setVerdict(verdict, text, reasons) {
  const section = byId("verdict");
  section.dataset.verdict = verdict;
  write(section.querySelector(".sign"), SIGNS[verdict] ?? "!");
  write(byId("headline"), text);
  const list = byId("reasons");
  while (list.children.length > reasons.length) list.lastChild.remove();
  reasons.forEach((reason, place) => {
    if (!list.children[place]) list.append(make("li"));
    write(list.children[place], reason);
  });
  const more = byId("all-reasons");
  more.hidden = reasons.length <= SHORT;
  if (list.classList.contains("short")) write(more, `and ${reasons.length - SHORT} more`);
}

function scrub(state) {
  if (!state) return "Not known";
  const bad = state.bad_blocks ? `; ${many(state.bad_blocks, "bad block")} found` : "";
  if (state.is_running) return `Running now${bad}`;
  if (state.oldest_s == null) return `First round under way, done within ${duration(state.period_s)}${bad}`;
  const left = state.period_s - state.oldest_s;
  const next = left > 0 ? `next round done in ${duration(left)}` : "behind schedule";
  return `All blocks verified in the last ${duration(Math.max(60, state.oldest_s))}, ${next}${bad}`;
}

const SHORT = 3;

export function watchReasons() {
  byId("all-reasons").addEventListener("click", (event) => {
    const isShort = byId("reasons").classList.toggle("short");
    event.currentTarget.setAttribute("aria-expanded", String(!isShort));
    if (!isShort) write(event.currentTarget, "fewer");
  });
}

const STATES = { dead: "dead", alive: "" };

export function showPeers(peers) {
  lastPeers = peers;
  names = new Set(peers.map((peer) => peer.name));
  full = peers.filter((peer) => peer.state === "alive" && peer.free != null && peer.free < 0.1 * (peer.used + peer.free)).length;
  write(byId("node-count"), count(peers.length));
  byId("node-list").replaceChildren(...peers.map((peer) => {
    const state = STATES[peer.state] ?? peer.state;
    const room = peer.free == null ? 0 : peer.used + peer.free;
    const isKnown = room > 0;
    return make("li", { "data-state": peer.state },
      make("span", { class: "dot", "aria-hidden": "true" }),
      make("span", { class: "name" }, make("b", {}, peer.name),
        peer.self ? make("span", { class: "tag" }, "this node") : null,
        state ? make("span", { class: "tag state" }, state) : make("span", { class: "unseen" }, "alive"),
        ledgerTag(peer)),
      make("span", { class: "zone quiet", title: "Zone" }, make("span", { class: "unseen" }, "zone "), peer.zone || "–"),
      meter(isKnown ? peer.used / room : 0, `Used space on ${peer.name}`),
      make("span", { class: "room quiet" }, isKnown ? `${size(peer.used)} of ${size(room)}` : "capacity unknown"),
      diskList(peer),
    );
  }));
}

const BEING_MADE = "being repaired";
// By the characters of SHARDS: see p2pfs/core/dashboard_stats.py.
const KINDS = [
  ["unknown", "not known yet"], ["empty", "empty"], ["whole", "fully replicated"], ["below", BEING_MADE],
  ["single", "one replica left"], ["silent", "unreachable"], ["lost", "lost"],
];
const ORDER = [2, 3, 4, 6, 5, 1, 0];
const ALWAYS = new Set([2, 3, 4, 6]);
let shards = "";

function nameKind(kind, text) {
  if (KINDS[kind][1] === text) return;
  KINDS[kind][1] = text;
  if (shards) showShards(shards);
}

export function showShards(text) {
  shards = text;
  const counts = KINDS.map(() => 0);
  for (const digit of text) counts[digit]++;
  byId("legend").replaceChildren(...ORDER.filter((kind) => counts[kind] || ALWAYS.has(kind)).map((kind) =>
    make("li", { "data-kind": KINDS[kind][0], class: counts[kind] ? "" : "none" },
      make("span", { class: "swatch", "aria-hidden": "true" }), make("b", {}, count(counts[kind])), ` ${KINDS[kind][1]}`)));
  byId("map").setAttribute("aria-label", `Shards: ${ORDER.filter((kind) => counts[kind])
    .map((kind) => `${count(counts[kind])} ${KINDS[kind][1]}`).join(", ")}`);
  draw();
}

let columns = 128;

function draw() {
  const canvas = byId("map");
  const width = canvas.parentElement.clientWidth - 2 * parseFloat(getComputedStyle(canvas.parentElement).paddingLeft);
  if (!shards || width <= 0) return;
  const ratio = window.devicePixelRatio || 1;
  const cell = Math.round(ratio * Math.max(5, width / 128));
  columns = Math.floor((width * ratio) / cell);
  const gap = Math.round(ratio);
  canvas.width = cell * columns - gap;
  canvas.height = cell * Math.ceil(shards.length / columns) - gap;
  canvas.style.width = `${canvas.width / ratio}px`;
  canvas.style.height = `${canvas.height / ratio}px`;
  const brush = canvas.getContext("2d");
  const style = getComputedStyle(document.documentElement);
  const colours = KINDS.map(([name]) => style.getPropertyValue(`--${name}`).trim());
  for (let shard = 0; shard < shards.length; shard++) {
    const kind = Number(shards[shard]);
    const trouble = kind > 2;
    // What needs a look fills its place: it stands out without colour, too.
    const side = trouble ? cell : cell - gap;
    brush.fillStyle = colours[kind];
    brush.fillRect((shard % columns) * cell, Math.floor(shard / columns) * cell, side, side);
  }
}

export function watchMap() {
  new ResizeObserver(draw).observe(byId("shards"));
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  byId("map").addEventListener("pointermove", (event) => {
    const canvas = event.currentTarget;
    const side = (canvas.clientWidth + 1) / columns;
    const shard = Math.floor(event.offsetY / side) * columns + Math.floor(event.offsetX / side);
    const kind = KINDS[shards[shard]];
    canvas.title = kind ? `Shard ${shard.toString(16).padStart(3, "0")}: ${kind[1]}` : "";
  });
}

