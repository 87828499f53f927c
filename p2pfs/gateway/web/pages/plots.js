// The last hour: what clients stored and read, and how long a block took.

import { html } from "./lib.js";
import { size } from "./text.js";

const POINTS = 120;
const HEIGHT = 40;
const NO_TRAFFIC = { step_s: 10, steps: [] };

// The steps of an hour in POINTS places, now at the right; `value` of each, null where there is none.
function places({ step_s: step, steps }, value) {
  const each = Math.round(3600 / step / POINTS);
  return Array.from({ length: POINTS }, (_, place) => {
    const stop = steps.length - (POINTS - 1 - place) * each;
    const part = steps.slice(Math.max(0, stop - each), Math.max(0, stop));
    const sums = part.reduce((all, one) => all.map((sum, field) => sum + one[field]), [0, 0, 0, 0, 0]);
    return part.length ? value(sums, part.length * step) : null;
  });
}

function line(values, top) {
  let path = "";
  values.forEach((value, place) => {
    if (value == null) return;
    const isFirst = place === 0 || values[place - 1] == null;
    const y = (HEIGHT - 1 - (HEIGHT - 3) * (value / top)).toFixed(2);
    path += `${isFirst ? "M" : "L"}${place} ${y}`;
    if (isFirst && values[place + 1] == null) path += "h.01";
  });
  return path;
}

// Alone between gaps, a value is no line: it gets a dot.
function dots(values, top) {
  const isAlone = (place) => values[place - 1] == null && values[place + 1] == null;
  return line(values.map((value, place) => (isAlone(place) ? value : null)), top);
}

function area(values, top) {
  const first = values.findIndex((value) => value != null);
  return first < 0 ? "" : `${line(values, top)}L${POINTS - 1} ${HEIGHT}L${first} ${HEIGHT}Z`;
}

const Plot = ({ id, title, unit, series, top, peak, label, children }) => html`
  <section class="card plot" id=${id} aria-labelledby="${id}-title">
    <h2 id="${id}-title">${title} <span class="count">${unit}</span></h2>
    <p class="now">${children}</p>
    <svg role="img" aria-label=${label} viewBox="0 0 ${POINTS - 1} ${HEIGHT}" preserveAspectRatio="none">
      ${series.map(({ values, name, isFilled }) => html`
        ${isFilled && html`<path class="area ${name}" d=${area(values, top || 1)} />`}
        <path class="line ${name}" d=${line(values, top || 1)} />
        <path class="line dots ${name}" d=${dots(values, top || 1)} />`)}
    </svg>
    <p class="scale"><span>1 h ago</span><span>${top ? `peak ${peak}` : "quiet"}</span><span>now</span></p>
  </section>`;

const figure = (name, value, what) => html`<span class=${name}><b>${value}</b> ${what}</span>`;
const most = (values) => Math.max(0, ...values.filter((value) => value != null));
const milliseconds = (value) => (value < 9.95 ? value.toFixed(1) : Math.round(value)) + " ms";

export function Throughput({ traffic }) {
  const stored = places(traffic ?? NO_TRAFFIC, (sums, seconds) => sums[0] / seconds);
  const read = places(traffic ?? NO_TRAFFIC, (sums, seconds) => sums[1] / seconds);
  const top = Math.max(most(stored), most(read));
  const now = (values) => `${size(values.at(-1) ?? 0)}/s`;
  return html`<${Plot} id="throughput" title="Throughput" unit="last hour" top=${top} peak="${size(top)}/s"
    series=${[{ values: read, name: "out", isFilled: true }, { values: stored, name: "in", isFilled: true }]}
    label="Stored now ${now(stored)}, read now ${now(read)}, at most ${size(top)} a second in the last hour">
    ${figure("in", now(stored), "stored")}${figure("out", now(read), "read")}
  <//>`;
}

export function Latency({ traffic }) {
  const waits = places(traffic ?? NO_TRAFFIC, (sums) => (sums[3] ? sums[4] / sums[3] : null));
  const top = most(waits);
  const last = waits.findLast((value) => value != null);
  return html`<${Plot} id="latency" title="Latency" unit="of a block read" top=${top} peak=${milliseconds(top)}
    series=${[{ values: waits, name: "wait" }]}
    label=${last == null ? "Nothing was read in the last hour"
      : `A block took ${milliseconds(last)}, at most ${milliseconds(top)}`}>
    ${last == null ? figure("", "–", "nothing was read")
      : figure("wait", milliseconds(last), waits.at(-1) == null ? "when last read" : "on average")}
  <//>`;
}
