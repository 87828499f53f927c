// Sends one part of an upload: { path, file }, or a folder as { path, entries }; see tar.js.

import { api, apiUrl, errorOf } from "./api.js";
import { nameOf, parentOf } from "./paths.js";
import { tarOf } from "./tar.js";

export const EXISTS = 412;
const LARGE_BYTES = 1024 * 1024;
const WHOLE_BYTES = 64 * 1024 * 1024;
const PROBES_AT_ONCE = 64;

export const bytesOf = ({ file, entries }) => file?.size ?? entries.reduce((sum, [, inner]) => sum + (inner?.size ?? 0), 0);

// Stands for a file that a dropped folder has listed, and no longer gives.
export const VANISHED = { size: 0, arrayBuffer: () => Promise.reject() };

// A browser reports a file that has changed since it was chosen like a node that does not answer.
// Firefox even sends one that has grown, cut to its old size. Only reading it whole tells, so `wholeBytes` limits that.
export function isReadable(file, wholeBytes = WHOLE_BYTES) {
  const probe = file.size > wholeBytes ? file.slice(file.size - 1) : file;
  return probe.arrayBuffer().then((bytes) => bytes.byteLength === probe.size, () => false);
}

// Takes the files that cannot be read out of a folder's part, and returns them as parts of their own.
export async function takeUnreadable(part) {
  const unreadable = new Set();
  for (let first = 0; first < part.entries.length; first += PROBES_AT_ONCE) {
    await Promise.all(part.entries.slice(first, first + PROBES_AT_ONCE).map(async (entry) => {
      if (entry[1] && !await isReadable(entry[1], LARGE_BYTES)) unreadable.add(entry);
    }));
  }
  part.entries = part.entries.filter((entry) => !unreadable.has(entry));
  return [...unreadable].map(([name, file]) => ({ path: part.path + name, file, replace: part.replace }));
}

// A browser shows no answer that comes before it has sent the whole body, so ask before sending much.
export async function refuseExisting(part) {
  if (part.replace || bytesOf(part) <= LARGE_BYTES) return;
  const { rows } = await api("folder", { query: { path: parentOf(part.path), begins: nameOf(part.path), limit: 1 } });
  if (rows[0]?.path === part.path) throw errorOf(EXISTS, "");
}

// Unlike fetch, XMLHttpRequest reports the progress of a request's body.
export const put = (part, onProgress) => new Promise((resolve, reject) => {
  const body = part.file ?? tarOf(part.entries);
  const request = new XMLHttpRequest();
  let left = body.size;
  // The last bytes may have left already, and then the node stores the file whatever the page does.
  part.abort = () => left > LARGE_BYTES && request.abort();
  request.open("PUT", apiUrl("content", { path: part.path, replace: part.replace ? null : "false" }));
  request.setRequestHeader("Content-Type", body.type || "application/octet-stream");
  const bytes = bytesOf(part);
  request.upload.onprogress = ({ loaded }) => {
    left = body.size - loaded;
    onProgress(Math.round((bytes * loaded) / (body.size || 1)));
  };
  request.onloadend = () => (request.status === 201 ? resolve() : reject(errorOf(request.status, request.responseText)));
  request.send(body);
});
