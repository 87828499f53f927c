// The last hour: what clients stored and read, and how long a block took.

import { byId, drawn, make, size } from "./text.js";

const POINTS = 120;
const HEIGHT = 40;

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
  return line(values.map((value, place) => (values[place - 1] == null && values[place + 1] == null ? value : null)), top);
}

function area(values, top) {
  const first = values.findIndex((value) => value != null);
  return first < 0 ? "" : `${line(values, top)}L${POINTS - 1} ${HEIGHT}L${first} ${HEIGHT}Z`;
}

function show(id, series, top, label) {
  const picture = byId(id).querySelector("svg");
  picture.setAttribute("viewBox", `0 0 ${POINTS - 1} ${HEIGHT}`);
  picture.setAttribute("aria-label", label);
  picture.replaceChildren(...series.flatMap(({ values, name, isFilled }) => [
    ...(isFilled ? [drawn("path", { class: `area ${name}`, d: area(values, top) })] : []),
    drawn("path", { class: `line ${name}`, d: line(values, top) }),
    drawn("path", { class: `line dots ${name}`, d: dots(values, top) }),
  ]));
}

const figure = (name, value, what) => make("span", { class: name }, make("b", {}, value), ` ${what}`);
const most = (values) => Math.max(0, ...values.filter((value) => value != null));
const milliseconds = (value) => (value < 9.95 ? value.toFixed(1) : Math.round(value)) + " ms";

export function showTraffic(traffic) {
  const stored = places(traffic, (sums, seconds) => sums[0] / seconds);
  const read = places(traffic, (sums, seconds) => sums[1] / seconds);
  const peak = Math.max(most(stored), most(read));
  const now = (values) => `${size(values.at(-1) ?? 0)}/s`;
  byId("throughput").querySelector(".now").replaceChildren(
    figure("in", now(stored), "stored"), figure("out", now(read), "read"));
  byId("throughput").querySelector(".peak").textContent = peak ? `peak ${size(peak)}/s` : "quiet";
  show("throughput", [{ values: read, name: "out", isFilled: true }, { values: stored, name: "in", isFilled: true }],
    peak || 1, `Stored now ${now(stored)}, read now ${now(read)}, at most ${size(peak)} a second in the last hour`);

  const waits = places(traffic, (sums) => (sums[3] ? sums[4] / sums[3] : null));
  const slowest = most(waits);
  const last = waits.findLast((value) => value != null);
  byId("latency").querySelector(".now").replaceChildren(last == null
    ? figure("", "–", "nothing was read") : figure("wait", milliseconds(last), waits.at(-1) == null ? "when last read" : "on average"));
  byId("latency").querySelector(".peak").textContent = slowest ? `peak ${milliseconds(slowest)}` : "quiet";
  show("latency", [{ values: waits, name: "wait" }], slowest || 1,
    last == null ? "Nothing was read in the last hour" : `A block took ${milliseconds(last)}, at most ${milliseconds(slowest)}`);
}
