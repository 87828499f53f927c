// The address is the state of a page. Ordinary links to the console's pages are followed without loading the document.

import { isLimited } from "./api.js";
import { createStore } from "./lib.js";

// html_pages.py serves the console at the same paths.
export const PAGES = {
  overview: { title: "Overview", path: "/", right: "see cluster", load: () => import("./overview.js") },
  files: { title: "Files", load: () => import("./files.js") },
  shares: { title: "Share links", right: "share", load: () => import("./shares.js") },
  buckets: { title: "Buckets", right: "see buckets", load: () => import("./buckets.js") },
  keys: { title: "Keys", right: "manage keys", load: () => import("./keys.js") },
  cluster: { title: "Cluster", right: "see cluster", load: () => import("./cluster.js") },
};

function parse({ pathname, search }) {
  const [page, ...rest] = pathname.slice(1).split("/");
  // The overview has no query, so `/?path=…` means a folder.
  const home = isLimited || search ? "files" : "overview";
  return { page: page || home, rest: rest.filter(Boolean), query: Object.fromEntries(new URLSearchParams(search)) };
}

export const route = createStore(parse(location));

export function navigate(address, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", address);
  route.set(parse(location));
}

export function followLinks() {
  addEventListener("popstate", () => route.set(parse(location)));
  addEventListener("click", (event) => {
    const link = event.target.closest("a[href]");
    const isPlain = !(event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);
    if (!link || !isPlain || link.target || link.hash || link.origin !== location.origin) return;
    if (!Object.hasOwn(PAGES, parse(link).page)) return;
    event.preventDefault();
    navigate(link.href, { replace: link.href === location.href });
    if (!link.hasAttribute("data-keeps-scroll")) scrollTo(0, 0);
  });
}
