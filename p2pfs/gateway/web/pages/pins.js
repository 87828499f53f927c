// The list of files: search, order, and what can be done with each.

import { explain, remove, share } from "./dialogs.js";
import { ago, ask, byId, count, icon, make, many, may, size } from "./text.js";

const SEARCH_MS = 150;
let order = "date";
let shown = [];
let asked = 0;

export const downloadOf = (pin) => `/dashboard/download?${new URLSearchParams({ ref: pin.cid, name: pin.name })}`;

// `coding` is K+M[,MAP][,pending]; 1+M stands for replicas.
function policy({ coding, replicas }) {
  const text = coding && !coding.startsWith("1+") ? `parity\u00a0${coding.split(",")[0]}` : count(replicas);
  return coding?.endsWith(",pending") ? `${text}, pending` : text;
}

function row(pin) {
  const name = pin.name || pin.cid;
  const button = (what, label, run) => make("button", {
    class: "plain act", type: "button", title: label, "aria-label": `${label}: ${name}`, onclick: () => run(pin),
  }, icon(what));
  const stored = new Date(1000 * pin.created);
  return make("tr", {},
    make("th", { scope: "row" }, make("bdi", { title: name, class: pin.name ? "" : "nameless" }, name)),
    make("td", { class: "number", "data-label": "Size" }, size(pin.size)),
    make("td", { "data-label": "Stored" },
      make("time", { datetime: stored.toISOString(), title: stored.toLocaleString() }, ago(pin.created))),
    make("td", { class: "number", "data-label": "Replicas" }, policy(pin)),
    make("td", { class: "number", "data-label": "Versions" }, count(pin.versions)),
    make("td", { class: "acts" },
      button("explain", "Explain", explain),
      make("a", { class: "act", href: downloadOf(pin), download: true, title: "Download", "aria-label": `Download: ${name}` },
        icon("download")),
      button("share", "Share", share),
      may("administer") ? button("remove", "Remove", (one) => remove(one, () => load({ isFresh: true }))) : null),
  );
}

export async function load({ skip = 0, isFresh = false } = {}) {
  const mine = ++asked;
  const search = byId("search").value.trim();
  const query = new URLSearchParams({ search, order, skip, ...(isFresh ? { fresh: "" } : {}) });
  let found;
  try {
    found = await ask(`/dashboard/pins?${query}`);
  } catch (error) {
    if (mine === asked) nothing(error.message);
    return;
  }
  if (mine !== asked) return; // somebody typed on
  shown = skip ? [...shown, ...found.pins] : found.pins;
  byId("pin-count").textContent = search ? many(found.total, "match", "matches") : count(found.total);
  byId("more").hidden = shown.length >= found.total;
  byId("rows").replaceChildren(...shown.map(row));
  byId("pins").dataset.isEmpty = shown.length === 0;
  if (shown.length) nothing("");
  else if (search) nothing(`No results for “${search}”`);
  else nothing(may("store") ? "Nothing is stored yet. Drop files or a folder here." : "Nothing is stored yet.");
}

function nothing(text) {
  byId("nothing").hidden = !text;
  byId("nothing").textContent = text;
}

export function watchPins() {
  let timer = 0;
  byId("search").addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(load, SEARCH_MS);
  });
  byId("more").addEventListener("click", () => load({ skip: shown.length }));
  for (const button of document.querySelectorAll("[data-order]")) {
    button.addEventListener("click", () => {
      order = button.dataset.order;
      for (const other of document.querySelectorAll("[data-order]")) {
        const sort = other.dataset.order === "name" ? "ascending" : "descending";
        other.closest("th").setAttribute("aria-sort", other === button ? sort : "none");
      }
      load();
    });
  }
  document.addEventListener("keydown", (event) => {
    const isTyping = event.target.closest("input, textarea, dialog");
    if (event.key === "/" && !isTyping && !event.ctrlKey && !event.metaKey && !event.altKey) {
      event.preventDefault();
      byId("search").focus();
    }
  });
}
