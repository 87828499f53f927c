// The last hour on all nodes: requests, errors, what clients stored and read, and how long a block took.

import { Chart } from "./chart.js";
import { html } from "./lib.js";
import { count, size } from "./text.js";

// In minutes. Soon after a start, a whole hour would squeeze the lines into a corner.
const SPANS = [10, 30, 60];
// The numbers of a step: see TrafficSample in p2pfs/health/console_verbs.py.
const FIELDS = ["stored", "read", "transfers", "blocks", "waitMs", "requests", "refused", "failed"];

// The sums of each minute, the last one ending now; null where no node was running.
function minutes(traffic) {
  const steps = traffic?.steps.map((step, place) => [...step, ...traffic.http[place]]) ?? [];
  const each = 60 / (traffic?.step_s ?? 60);
  const length = SPANS.find((span) => span * each >= steps.length) ?? SPANS.at(-1);
  return Array.from({ length }, (_, place) => {
    const stop = steps.length - (length - 1 - place) * each;
    const part = steps.slice(Math.max(0, stop - each), Math.max(0, stop));
    const sums = FIELDS.map((name, field) => [name, part.reduce((sum, step) => sum + step[field], 0)]);
    return part.length ? { ...Object.fromEntries(sums), seconds: part.length * traffic.step_s } : null;
  });
}

const points = (hour, value) => hour.map((minute, place) => [place / (hour.length - 1), minute && value(minute)]);
const total = (hour, field) => hour.reduce((sum, minute) => sum + (minute?.[field] ?? 0), 0);
const filled = (name, hour, value) => ({ name, points: points(hour, value), isFilled: true });
const figure = (name, value, what) => html`<span class=${name}><b>${value}</b> ${what}</span>`;
const compact = (value) => value.toLocaleString("en", { notation: "compact" });
const milliseconds = (value) => `${value < 9.95 ? value.toFixed(1) : Math.round(value)} ms`;

const Plot = ({ id, title, unit, span, children, ...chart }) => html`
  <section class="card plot" id=${id} aria-labelledby="${id}-title">
    <h2 id="${id}-title">${title} <span class="count">${unit}</span></h2>
    <p class="now">${children}</p>
    <${Chart} label="${title} ${unit}, in the last ${span} minutes" times=${[`${span} min ago`, span / 2, "now"]}
      ...${chart} />
  </section>`;

export function Requests({ traffic }) {
  const hour = minutes(traffic);
  return html`<${Plot} id="requests" title="Requests" unit="per minute" format=${compact} least=${10}
    span=${hour.length} series=${[filled("in", hour, (minute) => minute.requests)]}>
    ${figure("in", count(total(hour, "requests")), `by S3 and HTTP in ${hour.length} min`)}
  <//>`;
}

export function Errors({ traffic }) {
  const hour = minutes(traffic);
  // A red line at zero would look like an alarm.
  const series = ["refused", "failed"].filter((field) => total(hour, field))
    .map((field) => filled(field, hour, (minute) => minute[field]));
  return html`<${Plot} id="errors" title="Errors" unit="per minute" format=${compact} least=${10}
    span=${hour.length} series=${series}>
    ${figure("failed", compact(total(hour, "failed")), "server (5xx)")}
    ${figure("refused", compact(total(hour, "refused")), `client (4xx) in ${hour.length} min`)}
  <//>`;
}

export function Throughput({ traffic }) {
  const hour = minutes(traffic);
  const rate = (field) => (minute) => minute[field] / minute.seconds;
  const now = (field) => `${size(hour.at(-1) ? rate(field)(hour.at(-1)) : 0)}/s`;
  return html`<${Plot} id="throughput" title="Throughput" unit="per second" format=${size} least=${2048} base=${1024}
    span=${hour.length} series=${[filled("out", hour, rate("read")), filled("in", hour, rate("stored"))]}>
    ${figure("in", now("stored"), "in")}${figure("out", now("read"), "out")}
  <//>`;
}

export function Latency({ traffic }) {
  const waits = points(minutes(traffic), (minute) => (minute.blocks ? minute.waitMs / minute.blocks : null));
  const last = waits.findLast(([, value]) => value != null);
  return html`<${Plot} id="latency" title="Latency" unit="of a block read" format=${milliseconds} least=${1}
    span=${waits.length} series=${[{ name: "wait", points: waits }]}>
    ${last ? figure("wait", milliseconds(last[1]), last === waits.at(-1) ? "on average" : "when last read")
      : figure("", "–", "nothing was read")}
  <//>`;
}
