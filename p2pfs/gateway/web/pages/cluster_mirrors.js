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

const Notes = ({ notes }) => notes.filter(Boolean).map(([tone, label, text]) => html`<p><${Badge} tone=${tone}>${label}<//> ${text}</p>`);

const Names = ({ names }) => names.map((name, place) => html`${place > 0 && ", "}<bdi>${name}</bdi>`);

// With a fault, the time only says how old the last whole copy is.
const Completeness = ({ at, hasFault }) => html`<p>${!at ? "No complete copy yet"
  : html`${hasFault ? "Last complete on" : "Complete up to"} <${Complete} at=${at} />`}</p>`;

function Following({ mirror }) {
  const { name, complete, has_alert: hasAlert, error, failed, omitted } = mirror;
  const isEmpty = complete && !mirror.objects && !mirror.pins;
  return html`
    ${!(isEmpty && !error && !failed) && html`<${Completeness} at=${complete} hasFault=${error || failed} />`}
    <p class="help">
      ${many(mirror.objects, "object")}, ${many(mirror.pins, "pin")}, ${size(mirror.bytes)}; ${count(mirror.retained)} retained
    </p>
    <${Notes} notes=${[
      isEmpty && ["warn", "Empty", "It holds no object and no pin."],
      hasAlert && ["bad", "Mass deletion", html`Nothing expires. See <code>p2pfs-cli mirror ls --removed ${name}</code>,
        ${" "}and only if that was intended, run <code>p2pfs-cli mirror ack ${name}</code>.`],
      error && ["bad", "Stopped", html`It keeps trying: <bdi>${error}</bdi>`],
      failed && ["warn", `${count(failed)} not copied`, html`<code>p2pfs-cli mirror ls ${name}</code> lists the reasons.`],
      omitted.length && ["warn", "Left out", html`<${Names} names=${omitted} />`],
    ]} />`;
}

const STATES = {
  adopting: "It is taking over this cluster's buckets.", promoting: "It is being promoted.", removing: "Its copy is being deleted.",
  promoted: "Its content belongs to this cluster now, and no longer follows the source.",
};

const Mirror = ({ mirror }) => html`<li>
  <p><b><bdi>${mirror.name}</bdi></b> ${mirror.state === "following" ? "copies" : "is a mirror of"}${" "}
    ${mirror.only.length > 0 && html`only <${Names} names=${mirror.only} /> of `}<bdi>${mirror.source}</bdi></p>
  ${mirror.state === "following" ? html`<${Following} mirror=${mirror} />`
    : html`<${Notes} notes=${[["", sentence(mirror.state), STATES[mirror.state]]]} />`}
</li>`;

const CONDITIONS = {
  empty: ["warn", "Empty", "It holds no object and no pin."],
  incomplete: ["warn", "Incomplete", "It could not copy everything, and keeps trying."],
  full: ["bad", "Full", "It has no space left, and copies nothing new."],
  stopped: ["bad", "Stopped", "Its own console says why."],
  promoted: ["bad", "Promoted", "It is a cluster of its own now."],
  removed: ["bad", "Removed", "Its copy was deleted."],
};

// A mirror before 0.10 tells neither its condition nor what it selects.
function MirroredBy({ name, complete, condition, only }) {
  const what = only?.length ? html`only <${Names} names=${only} />` : condition ? "this cluster" : "this cluster, or a part of it";
  const hasEnded = ["promoted", "removed"].includes(condition);
  return html`<li>
    <p><b><bdi>${name}</bdi></b> ${hasEnded ? "no longer mirrors" : "mirrors"} ${what}</p>
    ${!hasEnded && condition !== "empty" && html`<${Completeness} at=${complete} hasFault=${condition in CONDITIONS} />`}
    <${Notes} notes=${[CONDITIONS[condition]]} />
  </li>`;
}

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
