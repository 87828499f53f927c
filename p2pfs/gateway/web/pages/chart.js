// A line chart with two labelled axes. The lines stretch with the page; the labels are HTML, so they keep their size.

import { html } from "./lib.js";

// The least round number from `value` up whose half is round too. `base` is 1024 for bytes.
function roundUp(value, base) {
  const unit = base ** Math.max(0, Math.floor(Math.log(value) / Math.log(base)));
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const top = [1, 1.2, 1.6, 2, 3, 4, 5, 6, 8, 10].find((step) => step * power >= value / unit) * power;
  return unit * (top >= 1000 ? base : top);
}

// Splits points at those without a value.
function runs(points) {
  const all = [[]];
  for (const point of points) {
    if (point[1] == null) all.push([]);
    else all.at(-1).push(point);
  }
  return all.filter((run) => run.length);
}

function Series({ name, points, isFilled, top }) {
  return runs(points).map((run) => {
    const line = `M${run.map(([x, value]) => `${(100 * x).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}`).join("L")}`;
    if (run.length === 1) return html`<path class="line dots ${name}" d="${line}h.01" />`;
    return html`${isFilled && html`<path class="area ${name}" d="${line}V100H${100 * run[0][0]}Z" />`}
      <path class="line ${name}" d=${line} />`;
  });
}

// series: { name, points, isFilled }; a point is [x from 0 to 1, value or null]. `times` label equal parts of x.
// The other axis goes from 0 to at least `least`.
export function Chart({ label, series, times, format, least, base = 1000 }) {
  const top = roundUp(Math.max(least, ...series.flatMap(({ points }) => points.map(([, value]) => value ?? 0))), base);
  return html`<div class="chart" role="img" aria-label=${label}>
    <div class="values"><span>${format(top)}</span><span>${format(top / 2)}</span><span>0</span></div>
    <div class="canvas"><svg viewBox="0 0 100 100" preserveAspectRatio="none">
      <path class="grid" d="M0 0H100M0 50H100M0 100H100" />
      ${series.map((one) => html`<${Series} ...${one} top=${top} />`)}
    </svg></div>
    <div class="times">${times.map((text) => html`<span>${text}</span>`)}</div>
  </div>`;
}
