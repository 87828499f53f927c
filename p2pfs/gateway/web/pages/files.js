// The Files page: one folder of pins or objects. Its address holds the folder, search, order, page and previewed file.

import { api, apiUrl, hasPins, isLoggedIn, may, useLoad, withQuery } from "./api.js";
import { ChooseBucket } from "./bucket_choice.js";
import { Button, Empty, Field, Form, IconButton, Loaded, SearchBox, toast } from "./components.js";
import { Dialog, openDialog } from "./dialogs.js";
import { deleteRows, restoreRows } from "./file_actions.js";
import { isMovable, moveRows } from "./file_move.js";
import { Matches, maySearchInside, scopeOf, Scopes } from "./file_search.js";
import { FileTable } from "./file_table.js";
import { showSpace } from "./folder_space.js";
import { Icon } from "./icons.js";
import { html, useEffect, useState } from "./lib.js";
import { useFileChanges } from "./live.js";
import { addressOf, ancestors, asFolder, bucketOf, nameOf } from "./paths.js";
import { Preview } from "./preview.js";
import { navigate } from "./router.js";
import { shareRow } from "./shares.js";
import { count, many } from "./text.js";
import { UploadControls } from "./upload_controls.js";

const PAGE_ROWS = 100;
const SEARCH_MS = 3000;
// Well below what proxies accept as a request line.
const MAX_URL_LENGTH = 2000;
// A cursor leads only forward. This maps a page's address to that of the page before it.
const previousPages = new Map();

// The node bounds the work of each request, so a search may need several to fill a page.
async function loadPage({ path, search, scope, order, removed, after }, signal) {
  const deadline = Date.now() + SEARCH_MS;
  const isFirst = !after;
  const rows = [];
  let unreadable = 0;
  for (;;) {
    const filter = scope ? { pattern: search, versions: scope === "versions" } : { search, order, removed, grouped: removed };
    const query = { path, ...filter, after, limit: PAGE_ROWS - rows.length };
    const page = await api(scope ? "find" : "folder", { query, signal });
    rows.push(...page.rows);
    unreadable += page.unreadable?.places ?? 0;
    after = page.next;
    // The node lists folders among files. They can come first only if this page has them all.
    if (isFirst && !after && !order && !scope) rows.sort((one, other) => (other.type === "folder") - (one.type === "folder"));
    if (!after || rows.length >= PAGE_ROWS || Date.now() > deadline) return { ...page, rows, unreadable };
  }
}

function Heading({ path }) {
  const above = path ? [{ name: "Files", path: "" }, ...ancestors(path).slice(0, -1)] : [];
  return html`<div>
    ${path && html`<nav class="crumbs" aria-label="Folders above">${above.map((folder) => html`
      <a href=${withQuery("/files", { path: folder.path })}><bdi>${folder.name}</bdi></a>`)}</nav>`}
    <h1 tabindex="-1"><bdi>${nameOf(path)}</bdi></h1>
  </div>`;
}

function NewFolder({ path, close }) {
  const [name, setName] = useState("");
  function onSubmit() {
    const segments = name.trim().replace(/\/$/, "").split("/");
    if (segments.some((segment) => ["", ".", ".."].includes(segment))) throw new Error("a name cannot be empty, . or ..");
    close();
    navigate(withQuery("/files", { path: `${path}${segments.join("/")}/` }));
  }
  return html`<${Dialog} title="New folder" onClose=${close}>
    <${Form} submit="Create" onSubmit=${onSubmit} onCancel=${close}>
      <${Field} label="Name" name="name" required value=${name} onValue=${setName}
        help="The folder is kept once you upload something into it." />
    <//>
  <//>`;
}

function PinNote() {
  async function choose() {
    const bucket = await openDialog(ChooseBucket);
    if (bucket) navigate(addressOf(`s3://${bucket.name}/`));
  }
  return html`<p id="pin-note"><${Icon} name="info" />
    <span>Uploads here become pins, which <b>S3 clients do not see</b>.${" "}
      <${Button} kind="link" onClick=${choose}>Use a bucket<//></span></p>`;
}

// A form has no limit to its length. It opens a tab, so that an error would not replace the console.
function postSelection(path, select) {
  const form = Object.assign(document.createElement("form"), { method: "POST", action: apiUrl("archive", { path }), target: "_blank" });
  form.append(Object.assign(document.createElement("input"), { type: "hidden", name: "select", value: select }));
  document.body.append(form);
  form.submit();
  form.remove();
}

function Selection({ view, folder, rows, clear }) {
  const isWhole = view.path && rows.length === folder.rows.length && !folder.next && !view.after && !view.search;
  const select = isWhole ? null : JSON.stringify(rows.map((row) => row.path.slice(view.path.length)));
  const archive = apiUrl("archive", { path: view.path, select });
  function postIfLong(event) {
    if (archive.length <= MAX_URL_LENGTH) return;
    event.preventDefault();
    postSelection(view.path, select);
  }
  const act = (action) => async () => { if (await action(rows)) clear(); };
  return html`<div class="toolbar selection">
    <${IconButton} icon="close" label="Clear the selection" onClick=${clear} />
    <b role="status">${count(rows.length)} selected</b>
    <div class="buttons">
      ${view.removed ? may("restore") && html`<${Button} icon="restore" onClick=${act(restoreRows)}>Restore<//>`
        : html`<${Button} icon="download" href=${archive} download="" onClick=${postIfLong}>Download<//>`}
      ${may("delete") && rows.every(isMovable) && html`<${Button} icon="folder" onClick=${act(moveRows)}>Move<//>`}
      ${!view.removed && may("delete") && !view.path.startsWith("ipfs://") && html`
        <${Button} icon="remove" onClick=${act(deleteRows)}>Delete<//>`}
    </div>
  </div>`;
}

function Toolbar({ view, folder, link }) {
  const { path } = view;
  const bucket = bucketOf(path);
  // Space is counted for names, and not for paths inside a stored directory.
  const hasSpace = isLoggedIn() && hasPins && (path || may("see cluster")) && folder?.rows.length > 0 && !folder.pin
    && !path.startsWith("ipfs://") && !view.scope;
  const onSearch = (search) => navigate(link({ search, after: null }), { replace: Boolean(view.search) });
  const tab = (removed, text) => html`<a href=${link({ removed, after: null, order: null })}
    aria-current=${removed === view.removed ? "true" : null}>${text}</a>`;
  return html`<div class="toolbar">
    <${SearchBox} key="${path} ${view.removed}" label=${path ? "Search this folder" : "Search all files"} value=${view.search ?? ""} onValue=${onSearch} />
    ${!path.startsWith("ipfs://") && html`<nav class="tabs" aria-label="View">${tab(false, "Current")}${tab(true, "Removed")}</nav>`}
    ${view.search && maySearchInside(view) && html`<${Scopes} view=${view} link=${link} />`}
    ${path && view.removed && !view.search && may("restore") && folder?.rows.length > 0 && !folder.pin && html`<div class="tools">
      <${Button} icon="restore" onClick=${() => restoreRows([{ path, kind: "prefix" }])}>Restore all<//>
    </div>`}
    ${(path || hasSpace) && !view.removed && html`<div class="tools">
      ${hasSpace && html`<${IconButton} icon="gauge" label="Show the space that this takes" onClick=${() => showSpace(path)} />`}
      ${path && html`<${IconButton} icon="download" label="Download this folder" href=${apiUrl("archive", { path })} download="" />`}
      ${path && may("share") && html`<${IconButton} icon="share" label="Share this folder" onClick=${() => shareRow({ path })} />`}
      ${bucket && may("see buckets") && html`
        <${IconButton} icon="settings" label="Bucket settings" href="/buckets/${bucket}" />`}
    </div>`}
  </div>`;
}

function Nothing({ view, folder, link }) {
  if (folder.next) return html`<${Empty} icon="search" title="Nothing found so far"><p>There are more names to search.</p><//>`;
  if (view.search) {
    return html`<${Empty} icon="search" title="No results for “${view.search}”">
      ${maySearchInside(view) && html`<${Button} icon="search" href=${link({ scope: "inside", after: null })}>Search inside folders<//>`}
    <//>`;
  }
  if (view.removed) {
    const isFinal = bucketOf(view.path) && !folder.versioning;
    return html`<${Empty} icon="restore" title="Nothing to restore"><p>${
      isFinal ? "Versioning is not enabled in this bucket, so deleted objects are gone at once."
        : folder.pin ? `Files deleted here remain in the earlier versions of ${folder.pin}.`
          : "Deleted files appear here for as long as they can be restored."}</p><//>`;
  }
  if (!hasPins && !view.path) {
    return html`<${Empty} icon="bucket" title="This access key has no bucket yet">
      ${may("store") && may("see buckets") && html`<p>Create one under <a href="/buckets">Buckets</a>.</p>`}<//>`;
  }
  const canUpload = may("store") && folder.writable;
  return html`<${Empty} icon=${canUpload ? "upload" : "folder"} title=${view.path ? "This folder is empty" : "Nothing is stored yet"}>
    ${canUpload && html`<p>Drop files or folders anywhere on this page.</p>`}
  <//>`;
}

function Pager({ view, folder, link }) {
  if (!folder.rows.length && !folder.next && !view.after) return null;
  const isPaged = Boolean(folder.next || view.after);
  const previous = previousPages.get(link({}));
  const next = link({ after: folder.next });
  const shown = view.search ? many(folder.rows.length, "match", "matches") : many(folder.rows.length, "item");
  return html`<footer class="pager">
    <span id="row-count" role="status">${shown}${isPaged && (folder.total == null ? " on this page" : ` of ${count(folder.total)}`)}</span>
    ${view.after && html`<${Button} icon="left" href=${previous ?? link({ after: null })}>${previous ? "Previous" : "First page"}<//>`}
    ${folder.next && html`<${Button} icon="right" href=${next} onClick=${() => previousPages.set(next, link({}))}>
      ${folder.rows.length < PAGE_ROWS ? "Search on" : "Next"}<//>`}
  </footer>`;
}

export default function Files({ query }) {
  const path = asFolder(query.path ?? "");
  const view = { path, search: query.search, order: query.order, removed: Boolean(query.removed), after: query.after };
  if (maySearchInside(view)) view.scope = scopeOf(query);
  const link = (changes) => withQuery("/files", { ...view, ...changes });
  const listing = useLoad((signal) => loadPage(view, signal), [view]);
  // A search inside folders reads too much to be repeated for each change.
  useFileChanges(view.scope ? null : listing.reload);
  const [chosen, setChosen] = useState(new Set());
  useEffect(() => setChosen(new Set()), [link({})]);
  useEffect(() => {
    // The link that had the focus is gone with the folder it was in.
    if (document.activeElement === document.body && path) document.querySelector("h1")?.focus();
  }, [path]);
  useEffect(() => {
    if (!view.order || listing.error?.status !== 409) return;
    toast("This folder is too large to sort, and is listed by name.");
    navigate(link({ order: null, after: null }), { replace: true });
  }, [listing.error]);

  const folder = listing.data;
  const selected = folder?.rows.filter((row) => chosen.has(row.path)) ?? [];
  return html`
    <header class="page-header">
      <${Heading} path=${path} />
      ${may("store") && (path || hasPins) && html`<div class="buttons">
        <${Button} icon="new-folder" disabled=${folder?.writable === false} onClick=${() => openDialog(NewFolder, { path })}>New folder<//>
        <${UploadControls} path=${path} disabled=${folder?.writable === false} />
      </div>`}
    </header>
    ${may("store") && hasPins && !/^(s3|ipfs):\/\//.test(path) && html`<${PinNote} />`}
    <section id="files" class="card flush" aria-label="Contents">
      ${selected.length
        ? html`<${Selection} view=${view} folder=${folder} rows=${selected} clear=${() => setChosen(new Set())} />`
        : html`<${Toolbar} view=${view} folder=${folder} link=${link} />`}
      <${Loaded} from=${listing}>${() => html`
        ${view.scope ? html`<${Matches} view=${view} page=${folder} link=${link} />`
          : folder.rows.length ? html`<${FileTable} rows=${folder.rows} view=${view} link=${link} chosen=${chosen} setChosen=${setChosen} />`
            : html`<${Nothing} view=${view} folder=${folder} link=${link} />`}
        <${Pager} view=${view} folder=${folder} link=${link} />`}
      <//>
    </section>
    ${query.file && html`<${Preview} path=${query.file} version=${query.version} rows=${folder?.rows.filter((row) => row.removed || !row.version) ?? []}
      show=${(file) => navigate(link({ file }), { replace: true })} />`}`;
}
