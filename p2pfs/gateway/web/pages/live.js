// The node's event stream, as one store that every page may read.

import { checkLogin, isLimited } from "./api.js";
import { createStore, useEffect } from "./lib.js";

const RETRY_MS = 5000;
const POLL_MS = 15_000;
const HIDDEN_MS = 30_000;
// The node's answers are at most 2 s apart, also while it waits for a member that hangs.
const STALE_MS = 4000;
const EVENTS = ["status", "peers", "shards", "traffic", "trouble"];

export const live = createStore({
  status: null, peers: [], shards: "", traffic: null, trouble: "", isSilent: false, isStale: false, heardAt: null,
});
const fileChanges = new EventTarget();
let source = null;
let timer = 0;
let silence = 0;
let heardAt = null;

function update(fields) {
  const next = { ...live.get(), ...fields, heardAt };
  next.isStale = next.isSilent || Boolean(next.trouble);
  document.body.toggleAttribute("data-stale", next.isStale);
  live.set(next);
}

// Only an answer of the node restarts this timer: an open connection may lead to a node that hangs.
function awaitBeat() {
  clearTimeout(silence);
  silence = setTimeout(() => update({ isSilent: true }), STALE_MS);
}

function onBeat() {
  awaitBeat();
  if (!live.get().trouble) heardAt = new Date();
  if (live.get().isSilent) update({ isSilent: false });
}

// The node reports that a pin or an object has changed within a second; the page's own changes need not wait for that.
export const filesChanged = () => fileChanges.dispatchEvent(new Event("change"));

export function useFileChanges(reload) {
  useEffect(() => {
    fileChanges.addEventListener("change", reload);
    return () => fileChanges.removeEventListener("change", reload);
  }, [reload]);
}

function connect() {
  source?.close();
  source = new EventSource("/events");
  for (const name of EVENTS) source.addEventListener(name, (event) => update({ [name]: JSON.parse(event.data) }));
  source.addEventListener("beat", onBeat);
  source.addEventListener("files", filesChanged);
  source.onerror = ({ target }) => {
    if (target.readyState === EventSource.CLOSED && !document.hidden) timer = setTimeout(reconnect, RETRY_MS);
  };
}

// A refusal, unlike a broken connection, ends an EventSource: the token may have expired.
async function reconnect() {
  await checkLogin();
  connect();
}

function resume() {
  clearTimeout(timer);
  awaitBeat();
  connect();
  if (document.hidden) timer = setTimeout(pause, STALE_MS + 1000);
}

// A browser opens only six connections to a host, so six tabs with a stream each would block all requests.
// A hidden tab connects only now and then, for the verdict in its title.
function pause() {
  source.close();
  clearTimeout(silence);
  clearTimeout(timer);
  timer = setTimeout(resume, HIDDEN_MS);
}

async function poll() {
  if (document.hidden) return;
  await checkLogin();
  filesChanged();
}

export function listen() {
  if (isLimited) { // the stream is about the whole cluster
    document.addEventListener("visibilitychange", poll);
    setInterval(poll, POLL_MS);
    return;
  }
  document.addEventListener("visibilitychange", () => (document.hidden ? pause() : resume()));
  resume();
}
