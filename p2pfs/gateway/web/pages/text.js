// Numbers as people read them, and elements made without a word of HTML: names of files are text, whatever is in them.

const UNITS = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB"];

export function size(bytes) {
  if (bytes == null) return "–";
  let unit = 0;
  while (bytes >= 1023.5 && unit < UNITS.length - 1) { bytes /= 1024; unit++; }
  const digits = unit && bytes < 9.95 ? 1 : 0;
  return `${bytes.toFixed(digits)} ${bytes === 1 && !unit ? "byte" : UNITS[unit]}`;
}

export const count = (number) => number.toLocaleString("en");

export const many = (number, one, more = `${one}s`) => `${count(number)} ${number === 1 ? one : more}`;

export function duration(seconds) {
  if (seconds < 60) return `${Math.max(1, Math.round(seconds))} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 129600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

export function ago(unixSeconds) {
  const seconds = Date.now() / 1000 - unixSeconds;
  if (seconds < 60) return "just now";
  if (seconds < 5 * 86400) return `${duration(seconds)} ago`;
  return new Date(1000 * unixSeconds).toLocaleDateString(undefined, { year: "numeric", month: "short", day: "numeric" });
}

export const byId = (id) => document.getElementById(id);

// make("li", {class: "x", onclick: f}, "text", element, …)
export function make(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value == null || value === false) continue;
    if (typeof value === "function") made.addEventListener(key.slice(2), value);
    else made.setAttribute(key, value === true ? "" : value);
  }
  made.append(...children.filter((child) => child != null));
  return made;
}

const SVG = "http://www.w3.org/2000/svg";

export function drawn(name, attributes) {
  const made = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  return made;
}

export function icon(name) {
  const made = drawn("svg", { class: "icon", "aria-hidden": "true", viewBox: "0 0 20 20" });
  made.append(drawn("use", { href: `#${name}` }));
  return made;
}

// How much of something is used, 0 to 1. Browsers draw their own <meter> each in another way.
export function meter(share, label) {
  const fill = make("i");
  fill.style.width = `${100 * Math.min(1, share)}%`;
  return make("span", {
    class: share > 0.9 ? "meter high" : "meter", role: "meter", "aria-label": label, "aria-valuemin": 0, "aria-valuemax": 100,
    "aria-valuenow": Math.round(100 * share),
  }, fill);
}

// A change of text alone: what is the same is not read aloud again.
export function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

export const say = (text) => { byId("said").textContent = text; };

export const may = (what) => document.body.dataset.may.split(" ").includes(what);

// JSON, or an Error with what the node says.
export async function ask(url, options) {
  const answer = await fetch(url, options);
  if (answer.ok) return answer.json();
  const text = (await answer.text()).trim();
  if (answer.status === 401) location.reload();
  let message = text;
  try { message = JSON.parse(text).message ?? text; } catch { /* it was plain text */ }
  throw new Error(message || `the node answered ${answer.status}`);
}
