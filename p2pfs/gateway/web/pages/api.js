// Requests to /api/v1/, and the caller's rights.

import { createStore, useCallback, useEffect, useRef, useState } from "./lib.js";

const RETRY_MS = 3000;

export const { prefix, role, scope, user } = document.body.dataset;
// A limited access key reaches only buckets, and its role means what it does in S3.
// A limited token reaches only some pins. Neither sees the cluster.
export const isLimited = scope !== "cluster";
export const hasPins = ["cluster", "names"].includes(scope);

const has = (right) => document.body.dataset.may.split(" ").includes(right);
const mayOverwrite = has("store") && !["backup", "restic"].includes(role);
const ACTIONS = {
  overwrite: mayOverwrite,
  restore: mayOverwrite,
  delete: isLimited ? mayOverwrite : has("administer"),
  share: has("store") && hasPins,
  "manage keys": has("administer") && !isLimited,
  "see buckets": ["cluster", "buckets"].includes(scope),
  "see cluster": !isLimited,
};

// "read", "store", "administer", or one of ACTIONS
export const may = (right) => ACTIONS[right] ?? has(right);
export const isLoggedIn = () => has("login");
export const loginUrl = () => withQuery("/login", { next: location.pathname + location.search });

export const loginEnded = createStore(false);
// Functions that tell of work which would be lost with the page.
export const unsavedWork = new Set();
const hasUnsavedWork = () => [...unsavedWork].some((has) => has());
addEventListener("beforeunload", (event) => { if (hasUnsavedWork()) event.preventDefault(); });

// Resolves with whether the login has ended, and then leads to the login page unless that would lose work.
export async function checkLogin() {
  try {
    const answer = await fetch("/");
    if (!answer.ok && answer.status !== 401) return false;
    // Where anonymous clients may read, there is no 401.
    loginEnded.set(!answer.ok || (isLoggedIn() && !/data-may="[^"]*login/.test(await answer.text())));
    if (!loginEnded.get() || hasUnsavedWork()) return loginEnded.get();
    if (answer.ok) location.assign(loginUrl());
    else location.reload();
  } catch { /* the node is down; the next check will tell */ }
  return loginEnded.get();
}

// Leaves out parameters that are null, undefined, false or empty.
export function withQuery(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== false && value !== "");
  // Slashes and colons are valid in a query, and keep an address readable.
  const text = String(new URLSearchParams(given)).replace(/%2F|%3A/g, decodeURIComponent);
  return text ? `${path}?${text}` : path;
}

export const apiUrl = (path, query) => withQuery(path.startsWith("/") ? path : `/api/v1/${path}`, query);

// No answer, or one that says to try again.
export const isTransient = (error) => [0, 502, 503, 504].includes(error.status);

export function errorOf(status, text) {
  let answer = { message: text.trim().startsWith("<") ? "" : text.trim() }; // a proxy answers with a page
  try { answer = JSON.parse(text); } catch { /* it was plain text */ }
  const fallback = [0, 502, 504].includes(status) ? "the node does not answer" : `the node answered ${status}`;
  return Object.assign(new Error(answer.message || fallback), { status, token: answer.error });
}

// Returns the answer's JSON, or throws an Error with the node's message, `status` and `token`.
export async function api(path, { method = "GET", query, body, signal } = {}) {
  const json = body === undefined ? {} : { body: JSON.stringify(body), headers: { "Content-Type": "application/json" } };
  const noAnswer = () => { throw errorOf(0, ""); };
  const answer = await fetch(apiUrl(path, query), { method, signal, ...json }).catch(noAnswer);
  const text = await answer.text().catch(noAnswer);
  if (answer.ok) return text ? JSON.parse(text) : null;
  if ([401, 403].includes(answer.status)) checkLogin();
  throw errorOf(answer.status, text);
}

// Calls `load(signal)` when `keys` change, on `reload()`, and `everyMs` after each answer while the tab is visible.
// It tries again while the node does not answer, so that an error ends with its cause.
// `data` stays during a reload and after its failure, but outlives neither its keys nor what it describes.
export function useLoad(load, keys, { everyMs } = {}) {
  const key = JSON.stringify(keys);
  const [state, setState] = useState({});
  const reload = useRef(null);
  useEffect(() => {
    const request = new AbortController();
    let timer = 0;
    let wanted = 0;
    // A reload waits for the running one: if it replaced it, frequent changes would keep any answer from arriving.
    async function run() {
      if (wanted++) return;
      clearTimeout(timer);
      const result = await load(request.signal).then((data) => ({ data, error: null }), (error) => ({ error }));
      if (request.signal.aborted) return;
      setState((old) => ({ ...(old.key === key && result.error?.status !== 404 ? old : {}), ...result, key }));
      const pauseMs = result.error && isTransient(result.error) ? RETRY_MS : everyMs;
      const isOutdated = wanted > 1;
      wanted = 0;
      if (isOutdated) run();
      else if (pauseMs) timer = setTimeout(poll, pauseMs);
    }
    function poll() {
      if (document.hidden) timer = setTimeout(poll, RETRY_MS);
      else run();
    }
    reload.current = run;
    run();
    return () => {
      clearTimeout(timer);
      request.abort();
      reload.current = null;
    };
  }, [key]);
  return { ...(state.key === key ? state : {}), reload: useCallback(() => reload.current?.(), []) };
}

export const useApi = (path, query, options) => useLoad((signal) => api(path, { query, signal }), [path, query], options);
