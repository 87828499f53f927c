// The first page: is the data safe, how full is the cluster, and what is going on.

import { useApi } from "./api.js";
import { repairText, scrubText } from "./cluster_work.js";
import { html, useEffect } from "./lib.js";
import { live } from "./live.js";
import { History } from "./overview_history.js";
import { Problems } from "./overview_problems.js";
import { Space } from "./overview_space.js";
import { Errors, Requests, Throughput } from "./plots.js";
import { count, size } from "./text.js";
import { asSentence, isAway, Verdict } from "./verdict.js";

const REFRESH_MS = 10_000;

const someOf = (working, all) => (working < all ? html`<span class="short">${working} of ${all}</span>` : count(all));

function Totals({ status, peers, usage }) {
  const up = peers.filter((peer) => ["alive", "draining"].includes(peer.state));
  const disks = (status.disks ?? []).filter((disk) => disk.id);
  // A node without `[storage] disks` lists none, and has one.
  const total = disks.length + up.filter((peer) => !disks.some((disk) => disk.node_id === peer.id)).length;
  const known = (value) => (value == null ? "–" : count(value));
  const totals = [
    ["Objects", known(usage?.objects), "/files"],
    ["Buckets", known(usage?.buckets), "/buckets"],
    ["In buckets", size(usage?.object_bytes), "/buckets"],
    ["Pins", count(status.pins), "/files"],
    ["Nodes", someOf(up.length, peers.filter((peer) => peer.state !== "away").length), "/cluster"],
    ["Disks", someOf(total - disks.filter(isAway).length, total), "/cluster"],
  ];
  return html`<section class="card" id="totals" aria-label="Totals">
    ${totals.map(([label, value, href]) => html`<a href=${href}><span class="help">${label}</span> <b>${value}</b></a>`)}
  </section>`;
}

function Activity({ status, peers }) {
  const draining = [...peers, ...(status.disks ?? [])].filter((one) => one.state === "draining");
  const work = [...draining.map((one) => `Draining ${one.name ?? one.path}`), ...status.digest.activity.map(asSentence)];
  return html`<section class="card" id="activity" aria-labelledby="activity-title">
    <h2 id="activity-title">In the background</h2>
    <dl>
      <dt>Repair</dt>
      ${(status.left_bytes > 0 || !work.length) && html`<dd>${repairText(status)}</dd>`}
      ${work.map((text) => html`<dd>${text}</dd>`)}
      <dt>Scrub${peers.length > 1 && " of this node"}</dt><dd>${scrubText(status.scrub)}</dd>
    </dl>
  </section>`;
}

function Panels({ status, peers, traffic }) {
  const usage = useApi("usage", {}, { everyMs: REFRESH_MS });
  useEffect(() => { if (usage.data) usage.reload(); }, [status.verdict]);
  return html`<div id="panels">
    <${Space} usage=${usage} />
    <div id="summary">
      <${Totals} status=${status} peers=${peers} usage=${usage.data} />
      <${Activity} status=${status} peers=${peers} />
    </div>
    <${History} status=${status} peers=${peers} />
    <${Requests} traffic=${traffic} />
    <${Errors} traffic=${traffic} />
    <${Throughput} traffic=${traffic} />
  </div>`;
}

export default function Overview() {
  const state = live.use();
  return html`
    <h1 class="unseen">Overview</h1>
    <div class="card" id="safety"><${Verdict} />${state.status && html`<${Problems} ...${state} />`}</div>
    ${state.status && html`<${Panels} ...${state} />`}`;
}
