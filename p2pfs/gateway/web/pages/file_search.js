// The results of a search inside stored folders, and in their earlier versions.

import { hasPins, isLoggedIn, may, withQuery } from "./api.js";
import { Badge, Empty, IconButton, Table, Time } from "./components.js";
import { showDetails } from "./file_details.js";
import { Icon } from "./icons.js";
import { html } from "./lib.js";
import { bucketOf, downloadUrl, folderOf, iconOf } from "./paths.js";
import { dateTime, many, size } from "./text.js";

const SCOPES = { "": "Names", inside: "Inside folders", versions: "All versions" };

export const maySearchInside = ({ path, removed }) => hasPins && isLoggedIn() && may("read") && !removed && !bucketOf(path);

export const scopeOf = (query) => (query.search && Object.hasOwn(SCOPES, query.scope ?? "") ? query.scope : undefined);

export const Scopes = ({ view, link }) => html`<nav class="tabs" aria-label="Where to search">
  ${Object.entries(SCOPES).map(([scope, text]) => html`<a href=${link({ scope, after: null, order: null })}
    aria-current=${scope === (view.scope ?? "") ? "true" : null}>${text}</a>`)}
</nav>`;

function Name({ row, link }) {
  const isFolder = row.type === "folder";
  const address = isFolder ? withQuery("/files", { path: folderOf(row) }) : link({ file: row.path, version: row.version });
  return html`<div class="file-name">
    <${Icon} name=${iconOf(row)} />
    <a href=${address} data-keeps-scroll=${!isFolder || null}><bdi title=${row.name}>${row.name}</bdi></a>
    ${row.type === "symlink" && html`<${Badge}>symlink<//>`}
    ${row.version && html`<${Badge}>earlier version<//>`}
  </div>`;
}

function Actions({ row }) {
  const label = row.version ? `${row.name}, as of ${dateTime(row.modified, "medium")}` : row.name;
  return html`
    ${row.kind !== "prefix" && html`<${IconButton} icon="info" label="Details and versions" of=${label} onClick=${() => showDetails(row)} />`}
    ${row.type !== "symlink" && html`<${IconButton} icon="download" label="Download" of=${label} href=${downloadUrl(row)} download="" />`}`;
}

function Nothing({ view, page }) {
  if (page.next) return html`<${Empty} icon="search" title="Nothing found so far"><p>There is more to search.</p><//>`;
  return html`<${Empty} icon="search" title="No ${view.after ? "more " : ""}results for “${view.search}”">
    <p>Type a part of a name, or a pattern such as <code>*.md</code>. Buckets are searched only under Names.</p>
  <//>`;
}

export function Matches({ view, page, link }) {
  const columns = [
    { title: "Name", isRowHeader: true, cell: (row) => html`<${Name} row=${row} link=${link} />` },
    { title: "Size", class: "number size", cell: (row) => row.size != null && size(row.size) },
    { title: "Stored", class: "when", cell: (row) => row.modified != null && html`<${Time} at=${row.modified} />` },
    { title: "Actions", class: "actions", cell: (row) => html`<${Actions} row=${row} />` },
  ];
  // Two versions can have the same path and root, so only its place tells a row from the others.
  const rows = page.rows.map((row, place) => ({ ...row, place }));
  return html`
    ${page.unreadable > 0 && html`<p id="unreadable" class="error" role="alert">
      ${many(page.unreadable, "folder or file", "folders or files")} cannot be read, so matches may be missing.</p>`}
    <${Table} label="Matches" columns=${columns} rows=${rows} rowKey=${(row) => row.place}
      empty=${html`<${Nothing} view=${view} page=${page} />`} />`;
}
