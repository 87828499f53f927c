// This cluster's copies of others, and theirs of this one, each with the time up to which it is complete.

import { Badge } from "./components.js";
import { html, useEffect, useState } from "./lib.js";
import { count, dateTime, duration, many, sentence, size } from "./text.js";

const TICK_MS = 10000;

// It ages by itself, because the status of a mirror that has stopped may never change.
function Complete({ at }) {
  const [, setTick] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => setTick(Date.now()), TICK_MS);
    return () => clearInterval(timer);
  }, []);
  const age = Date.now() / 1000 - at;
  return html`<time datetime=${new Date(1000 * at).toJSON()}>
    <b>${dateTime(at, "medium")}</b>${age >= 60 && ` (${duration(age)} ago)`}
  </time>`;
}

function faults({ name, state, has_alert: hasAlert, error, failed }) {
  if (state !== "following") return [];
  return [
    hasAlert && ["bad", "Mass deletion", html`Nothing expires. See <code>p2pfs-cli mirror ls --removed ${name}</code>,
      ${" "}and only if that was intended, run <code>p2pfs-cli mirror ack ${name}</code>.`],
    error && ["bad", "Stopped", html`It keeps trying: <bdi>${error}</bdi>`],
    failed && ["warn", `${count(failed)} not copied`, html`<code>p2pfs-cli mirror ls ${name}</code> lists the reasons.`],
  ].filter(Boolean);
}

const Mirror = ({ mirror }) => html`<li>
  <p><b><bdi>${mirror.name}</bdi></b>, a copy of <bdi>${mirror.source}</bdi>${" "}
    ${mirror.state !== "following" && html`<${Badge}>${sentence(mirror.state)}<//>`}</p>
  <p>${mirror.complete == null ? "No complete copy yet" : html`Complete up to <${Complete} at=${mirror.complete} />`}</p>
  ${mirror.state === "following" && html`<p class="help">
    ${many(mirror.objects, "object")}, ${many(mirror.pins, "pin")}, ${size(mirror.bytes)}; ${count(mirror.retained)} retained
  </p>`}
  ${faults(mirror).map(([tone, label, text]) => html`<p><${Badge} tone=${tone}>${label}<//> ${text}</p>`)}
</li>`;

const MirroredBy = ({ name, complete }) => html`<li>
  <p><b><bdi>${name}</bdi></b> keeps a copy of this cluster</p>
  <p>Last mirrored <${Complete} at=${complete} /></p>
</li>`;

export function Mirrors({ status }) {
  const rows = [
    ...(status.mirrors ?? []).map((mirror) => html`<${Mirror} mirror=${mirror} />`),
    ...(status.mirrored_by ?? []).map((other) => html`<${MirroredBy} ...${other} />`),
  ];
  return rows.length > 0 && html`<section class="card" id="mirrors" aria-labelledby="mirrors-title">
    <div class="card-head"><h2 id="mirrors-title">Mirrors</h2></div>
    <ul>${rows}</ul>
  </section>`;
}
