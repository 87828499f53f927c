// How full the cluster is, how that came about, and when it will be full.

import { Chart } from "./chart.js";
import { Loaded, Meter } from "./components.js";
import { html, useState } from "./lib.js";
import { duration, many, size } from "./text.js";

const DAY_S = 86400;
const RANGES = { Week: 7 * DAY_S, Month: 30 * DAY_S, Year: 366 * DAY_S };

// No more exact than a week of history allows.
function fullIn(seconds) {
  const days = seconds / DAY_S;
  if (days < 1) return "Full within a day";
  if (days > 730) return "Over 2 years left";
  const [length, unit] = days < 14 ? [1, "day"] : days < 70 ? [7, "week"] : [30.4, "month"];
  return `Full in about ${many(Math.round(days / length), unit)}`;
}

function Forecast({ fits, state, observed_s: observed, full_in_s: left, no_inodes_in_s: inodesLeft }) {
  const perDay = (fits * DAY_S) / Math.max(1, left); // without redundancy, like the room beside it
  const [title, reason] = {
    growing: [fullIn(left ?? 0), `at ${size(perDay)} a day, the mean of ${duration(observed)}`],
    inodes: [fullIn(inodesLeft ?? 0), "a disk runs out of inodes before space"],
    steady: ["Not growing", `over the last ${duration(observed)}`],
    learning: ["No forecast yet", "it needs two days of history"],
    incomplete: ["No forecast", "while a node or a disk is away"],
    full: ["Full", "add a disk or a node, or remove something"],
  }[Number.isFinite(inodesLeft) ? "inodes" : state];
  const isSoon = state === "full" || (inodesLeft ?? left ?? Infinity) < 30 * DAY_S;
  return html`<p id="forecast" class=${isSoon ? "soon" : ""}><b>${title}</b> <span class="help">${reason}</span></p>`;
}

function Trend({ usage: { history, now, forecast }, range, figures }) {
  // Without a node or a disk, the present would look as if data had been removed.
  const samples = [...history, ...(forecast.state === "incomplete" ? [] : [now])].filter(({ at }) => at >= now.at - range);
  const span = now.at - (samples[0]?.at ?? now.at);
  if (span < DAY_S / 2) return forecast.state !== "incomplete" && html`<p class="help">${figures}</p>`; // a few dots
  const points = (field) => samples.map((sample) => [1 - (now.at - sample.at) / span, sample[field]]);
  const style = span < 3 * DAY_S ? { weekday: "short", hour: "numeric" } : { month: "short", day: "numeric" };
  const times = [span, span / 2].map((ago) => new Date(1000 * (now.at - ago)).toLocaleString(undefined, style));
  const series = [{ name: "limit", points: points("usable_bytes") }, { name: "in", points: points("used_bytes"), isFilled: true }];
  return html`<${Chart} series=${series} times=${[...times, "now"]} format=${size} base=${1024}
    least=${Math.max(2048, now.usable_bytes)}
    label="Used space since ${times[0]}: from ${size(samples[0].used_bytes)} to ${size(samples.at(-1).used_bytes)}" />
    <p class="now"><span class="in">${figures}</span><span class="limit">all the space</span></p>`;
}

function Figures({ usage, range }) {
  const { now: { used_bytes: used, usable_bytes: usable }, held_bytes: held } = usage;
  const share = usable ? used / usable : 1;
  const isComplete = usage.forecast.state !== "incomplete";
  // With too few nodes or disks for a store nothing fits, however empty the others are.
  const isKnown = usage.fits_bytes > 0 || isComplete;
  // The room is in content, and the chart in space on the disks. This sentence leads from one to the other.
  const cost = usage.fits_bytes > 0 && `which takes ${size(usable - used)} with ${usage.policy}`;
  const amounts = isComplete ? `${size(used)} of ${size(usable)} (${Math.floor(100 * share)} %) used` : "Used";
  const figures = `${amounts} on the disks, with redundancy${held > 0 ? `; ${size(held)} by removed files` : ""}`;
  return html`
    <div class="answers">
      <p id="fits"><b>${cost ? `Room for ${size(usage.fits_bytes)} more` : "Nothing can be stored now"}</b>${" "}
        <span class="help">${cost || `new data needs ${usage.policy}`}</span></p>
      <${Forecast} fits=${usage.fits_bytes} ...${usage.forecast} />
    </div>
    ${isKnown && html`<${Meter} share=${share} label="Used space" />`}
    <${Trend} usage=${usage} range=${range} figures=${figures} />`;
}

export function Space({ usage }) {
  const [range, setRange] = useState(RANGES.Month);
  const isLong = usage.data?.history[0]?.at < usage.data?.now.at - RANGES.Week;
  return html`<section class="card plot" id="space" aria-labelledby="space-title">
    <div class="card-head">
      <h2 id="space-title">Space</h2>
      ${isLong && html`<div class="picks">${Object.entries(RANGES).map(([name, seconds]) => html`
        <button type="button" aria-pressed=${seconds === range} onClick=${() => setRange(seconds)}>${name}</button>`)}
      </div>`}
    </div>
    <${Loaded} from=${usage}>${(data) => html`<${Figures} usage=${data} range=${range} />`}<//>
  </section>`;
}
