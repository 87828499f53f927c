// Listens to the node, and gives each thing that it tells to whoever shows it.

import { setVerdict, showPeers, showShards, showStatus, watchMap, watchReasons } from "./cluster.js";
import { load, watchPins } from "./pins.js";
import { showTraffic } from "./plots.js";
import { byId } from "./text.js";
import { watchUploads } from "./uploads.js";

const RETRY_MS = 5000;
// The node's answers are at most 2 s apart, also while it waits for a member that hangs.
const STALE_MS = 4000;
let counted = "";
let last = null;
let trouble = "";
let isSilent = false;
let heardAt = null;
let silence = 0;

function show() {
  const isStale = isSilent || Boolean(trouble);
  document.body.toggleAttribute("data-stale", isStale);
  if (isStale) {
    const age = heardAt ? [`Last updated ${heardAt.toLocaleString()}.`] : [];
    setVerdict("trouble", "The node does not answer", [...age, trouble || "This page keeps trying to reach it."]);
    document.title = "no answer · p2pfs";
  } else if (last) showStatus(last);
}

// Only an answer of the node restarts this timer: an open connection may lead to a node that hangs.
function awaitBeat() {
  clearTimeout(silence);
  silence = setTimeout(() => { isSilent = true; show(); }, STALE_MS);
}

const SHOW = {
  status(status) {
    last = status;
    show();
    const count = `${status.pins} ${status.tombstones}`;
    if (counted && counted !== count) load({ isFresh: true });
    counted = count;
  },
  peers: showPeers,
  shards: showShards,
  traffic: showTraffic,
  trouble(text) {
    trouble = text;
    show();
  },
  beat() {
    awaitBeat();
    if (!trouble) heardAt = new Date();
    if (isSilent) { isSilent = false; show(); }
  },
};

function listen() {
  const source = new EventSource("/events");
  for (const [name, handle] of Object.entries(SHOW)) {
    source.addEventListener(name, (event) => handle(JSON.parse(event.data)));
  }
  source.onerror = () => {
    if (source.readyState === EventSource.CLOSED) setTimeout(checkIn, RETRY_MS);
  };
}

// A refusal, unlike a broken connection, ends an EventSource: the token may have expired.
async function checkIn() {
  try {
    if ((await fetch("/", { method: "HEAD" })).status === 401) location.reload();
  } catch { /* nobody is there; the next try will tell */ }
  listen();
}

byId("logout").addEventListener("click", async () => {
  await fetch("/logout", { method: "POST", redirect: "manual" });
  location.assign("/");
});

watchMap();
watchReasons();
watchPins();
watchUploads();
awaitBeat();
listen();
load();
