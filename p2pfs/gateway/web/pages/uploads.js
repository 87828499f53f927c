// Files and folders that are dropped or picked. A file goes as it is; a folder goes as one tar, and becomes one pin.

import { load } from "./pins.js";
import { byId, count, make, many, may, say, size } from "./text.js";
import { tarOf } from "./tar.js";

const AT_ONCE = 2;
const waiting = [];
let running = 0;

function enqueue(name, url, method, body) {
  const bar = make("progress", { max: 1, value: 0, "aria-label": `Upload of ${name}` });
  const state = make("span", { class: "quiet" }, "waits");
  const stop = make("button", { type: "button", class: "plain", "aria-label": `Cancel ${name}` }, "✕");
  const item = make("li", {}, make("bdi", {}, name), bar, state, stop);
  byId("uploads").append(item);
  const job = { name, url, method, body, bar, state, item, request: null };
  stop.addEventListener("click", () => {
    const place = waiting.indexOf(job);
    if (place >= 0) waiting.splice(place, 1);
    job.request?.abort();
    item.remove();
  });
  waiting.push(job);
  next();
}

function next() {
  while (running < AT_ONCE && waiting.length) {
    running++;
    send(waiting.shift());
  }
}

// Not by fetch: it tells no progress of what is sent.
function send(job) {
  const request = job.request = new XMLHttpRequest();
  request.open(job.method, job.url);
  request.setRequestHeader("Content-Type", "application/octet-stream");
  request.upload.onprogress = ({ loaded, total }) => {
    job.bar.value = total ? loaded / total : 1;
    job.state.textContent = loaded < total ? `${size(loaded)} of ${size(total)}` : "being copied to the nodes";
  };
  request.onloadend = () => {
    running--;
    next();
    if (!job.item.isConnected) return;
    if (request.status === 201) succeed(job, JSON.parse(request.responseText));
    else fail(job, request);
  };
  request.send(job.body);
}

function succeed(job, stored) {
  job.item.dataset.state = "done";
  job.bar.remove();
  const policy = stored.survives ? `parity ${stored.coding.split(",")[0]}` : many(stored.replicas, "replica", "replicas");
  job.state.textContent = stored.coding?.endsWith(",pending") ? "stored with replicas; parity follows later" : `stored, ${policy}`;
  say(`${job.name} is stored`);
  load({ isFresh: true });
  setTimeout(() => job.item.remove(), 8000);
}

function fail(job, request) {
  let text = request.responseText.trim();
  try { text = JSON.parse(text).message; } catch { /* it was plain text */ }
  job.item.dataset.state = "failed";
  job.bar.remove();
  job.state.textContent = text || "the connection broke; nothing was stored";
  say(`${job.name} could not be stored`);
}

function storeFile(file) {
  enqueue(file.name, `/api/v1/files/${encodeURIComponent(file.name)}`, "PUT", file);
}

// `entries`: [path inside the folder, File, or null for a directory]
function storeFolder(name, entries) {
  const files = entries.filter(([, file]) => file).length;
  enqueue(`${name} (${count(files)} ${files === 1 ? "file" : "files"})`,
    `/dashboard/folder?${new URLSearchParams({ name })}`, "POST", tarOf(entries));
}

async function walk(folder, before = "") {
  const reader = folder.createReader();
  const found = [];
  for (;;) { // a browser gives a hundred at a time
    const some = await new Promise((resolve, reject) => { reader.readEntries(resolve, reject); });
    if (!some.length) return found;
    for (const entry of some) {
      const path = before + entry.name;
      if (entry.isDirectory) found.push([path, null], ...await walk(entry, `${path}/`));
      else found.push([path, await new Promise((resolve, reject) => { entry.file(resolve, reject); })]);
    }
  }
}

async function take(transfer) {
  // They are gone after the event: all are asked for before anything is waited for.
  const entries = [...transfer.items].map((item) => item.webkitGetAsEntry?.()).filter(Boolean);
  const files = [...transfer.files];
  if (!entries.length) files.forEach(storeFile);
  for (const entry of entries) {
    try {
      if (entry.isDirectory) storeFolder(entry.name, await walk(entry));
      else storeFile(await new Promise((resolve, reject) => { entry.file(resolve, reject); }));
    } catch (error) {
      say(`${entry.name} cannot be read: ${error.message}`);
    }
  }
}

export function watchUploads() {
  if (!may("store")) return;
  document.querySelector(".may-store").hidden = false;
  const files = byId("pick-files");
  const folder = byId("pick-folder");
  byId("add-files").addEventListener("click", () => files.click());
  byId("add-folder").addEventListener("click", () => folder.click());
  files.addEventListener("change", () => { [...files.files].forEach(storeFile); files.value = ""; });
  folder.addEventListener("change", () => {
    const found = [...folder.files].map((file) => [file.webkitRelativePath, file]);
    if (found.length) {
      const name = found[0][0].split("/")[0];
      storeFolder(name, found.map(([path, file]) => [path.slice(name.length + 1), file]));
    }
    folder.value = "";
  });

  const hint = byId("drop");
  const hasFiles = (event) => event.dataTransfer?.types.includes("Files");
  window.addEventListener("dragenter", (event) => { if (hasFiles(event)) hint.hidden = false; });
  window.addEventListener("dragover", (event) => { if (hasFiles(event)) event.preventDefault(); });
  window.addEventListener("dragleave", (event) => { if (!event.relatedTarget) hint.hidden = true; });
  window.addEventListener("drop", (event) => {
    hint.hidden = true;
    if (!hasFiles(event)) return;
    event.preventDefault();
    take(event.dataTransfer);
  });
  window.addEventListener("beforeunload", (event) => { if (running) event.preventDefault(); });
}
