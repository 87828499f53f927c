// The map of the shards, each in the state of its worst block or stripe.

import { html, useEffect, useRef } from "./lib.js";
import { count } from "./text.js";

// In the order of the digits of SHARDS: see p2pfs/repair/audit/audit_counts.py.
const KINDS = ["unknown", "empty", "whole", "below", "single", "silent", "lost"];
// In the order of the legend.
const LABELS = {
  whole: "fully replicated", below: "being repaired", single: "one replica left", lost: "lost", silent: "unreachable",
  empty: "empty", unknown: "not known yet",
};
const ALWAYS_LISTED = new Set(["whole", "below", "single", "lost"]);

// Returns the number of columns.
function draw(canvas, shards) {
  const width = canvas.parentElement.clientWidth;
  if (!shards || width <= 0) return 0;
  const ratio = window.devicePixelRatio || 1;
  const cell = Math.round(ratio * Math.max(width < 400 ? 5 : 6, width / 128));
  const columns = Math.floor((width * ratio) / cell);
  const gap = Math.round(ratio);
  canvas.width = cell * columns - gap;
  canvas.height = cell * Math.ceil(shards.length / columns) - gap;
  canvas.style.width = `${canvas.width / ratio}px`;
  canvas.style.height = `${canvas.height / ratio}px`;
  const brush = canvas.getContext("2d");
  const style = getComputedStyle(document.documentElement);
  const colours = KINDS.map((name) => style.getPropertyValue(`--${name}`).trim());
  for (let shard = 0; shard < shards.length; shard++) {
    const kind = Number(shards[shard]);
    // A shard that needs attention fills its square, so that it also stands out without colour.
    const side = kind > KINDS.indexOf("whole") ? cell : cell - gap;
    brush.fillStyle = colours[kind];
    brush.fillRect((shard % columns) * cell, Math.floor(shard / columns) * cell, side, side);
  }
  return columns;
}

export function Shards({ shards, labels: special }) {
  const canvas = useRef(null);
  const columns = useRef(0);
  useEffect(() => {
    const redraw = () => { if (canvas.current) columns.current = draw(canvas.current, shards); };
    // In the next frame, because drawing changes the height of what is observed.
    const observer = new ResizeObserver(() => requestAnimationFrame(redraw));
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    observer.observe(canvas.current.parentElement);
    scheme.addEventListener("change", redraw);
    return () => {
      observer.disconnect();
      scheme.removeEventListener("change", redraw);
    };
  }, [shards]);
  const labels = { ...LABELS, ...special };
  const counts = Object.fromEntries(KINDS.map((kind) => [kind, 0]));
  for (const digit of shards) counts[KINDS[digit]]++;
  const listed = Object.keys(LABELS).filter((kind) => counts[kind] || ALWAYS_LISTED.has(kind));
  const summary = listed.filter((kind) => counts[kind])
    .map((kind) => `${count(counts[kind])} ${labels[kind]}`).join(", ");
  function nameShard({ currentTarget: map, offsetX, offsetY }) {
    const side = (map.clientWidth + 1) / columns.current;
    const shard = Math.floor(offsetY / side) * columns.current + Math.floor(offsetX / side);
    const kind = KINDS[shards[shard]];
    map.title = kind ? `Shard ${shard.toString(16).padStart(3, "0")}: ${labels[kind]}` : "";
  }
  return html`<section class="card" id="shards" aria-labelledby="shards-title">
    <h2 id="shards-title">Replicas <span class="count">4,096 shards</span></h2>
    <div class="map">
      <canvas id="map" ref=${canvas} role="img" aria-label="Shards: ${summary || LABELS.unknown}"
        onPointerMove=${nameShard} />
    </div>
    <ul id="legend">${listed.map((kind) => html`<li class=${counts[kind] ? "" : "none"}>
      <span class="swatch" style=${{ background: `var(--${kind})` }} /><b>${count(counts[kind])}</b> ${labels[kind]}
    </li>`)}</ul>
  </section>`;
}
