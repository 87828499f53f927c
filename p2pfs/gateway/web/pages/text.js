// Numbers, sizes and times as people read them.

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

export const date = (unixSeconds) =>
  new Date(1000 * unixSeconds).toLocaleDateString(undefined, { year: "numeric", month: "short", day: "numeric" });

export const dateTime = (unixSeconds, timeStyle = "short") =>
  new Date(1000 * unixSeconds).toLocaleString(undefined, { dateStyle: "medium", timeStyle });

// "3 h ago", "in 2 days", or the date if it is further away.
export function ago(unixSeconds) {
  const seconds = Date.now() / 1000 - unixSeconds;
  if (Math.abs(seconds) < 60) return seconds > -5 ? "just now" : "in a moment";
  if (Math.abs(seconds) >= 5 * 86400) return date(unixSeconds);
  return seconds > 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`;
}

// Ignores case, and whether accents are composed.
const fold = (text) => text.normalize("NFD").toLowerCase();
export const contains = (text, part) => fold(text).includes(fold(part));

export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);
