// The rows of a folder, with their selection and actions.

import { may, prefix, withQuery } from "./api.js";
import { Badge, Button, IconButton, Table, Time } from "./components.js";
import { deleteRows, restoreRows } from "./file_actions.js";
import { showDetails } from "./file_details.js";
import { isMovable, moveRows } from "./file_move.js";
import { Icon } from "./icons.js";
import { html, useRef } from "./lib.js";
import { downloadUrl, iconOf } from "./paths.js";
import { shareRow } from "./shares.js";
import { count, many, size } from "./text.js";

// The node stops counting here.
const MAX_VERSIONS = 1000;

function Name({ row, link }) {
  // No listing would lead to an access key's folder while that is empty.
  const path = row.kind === "bucket" ? row.path + prefix : row.path;
  const address = row.type === "folder" ? withQuery("/files", { path, removed: row.removed }) : link({ file: row.path });
  const name = html`<bdi title=${row.name}>${row.name || "/"}</bdi>`;
  return html`<div class="file-name">
    <${Icon} name=${iconOf(row)} />
    ${row.removed && row.kind !== "prefix" ? name : html`<a href=${address} data-keeps-scroll=${row.type !== "folder" || null}>${name}</a>`}
    ${row.kind === "bucket" && html`<${Badge}>bucket<//>`}
    ${row.type === "symlink" && html`<${Badge}>symlink<//>`}
    ${row.locked && html`<${Badge} tone="warn">locked<//>`}
    ${row.versions > 1 && !row.removed && html`<${Badge}>${count(row.versions)}${row.versions >= MAX_VERSIONS && "+"} versions<//>`}
  </div>`;
}

function Actions({ row }) {
  const action = (icon, label, run) => html`<${IconButton} icon=${icon} label=${label} of=${row.name} onClick=${run} />`;
  const details = !["bucket", "prefix"].includes(row.kind) && action("info", "Details and versions", () => showDetails(row));
  if (row.removed) {
    return html`${details}${may("restore") && html`
      <${Button} icon="restore" aria-label="Restore: ${row.name}" onClick=${() => restoreRows([row])}>Restore<//>`}`;
  }
  const isReadable = !row.encrypted && row.type !== "symlink";
  return html`${details}
    ${may("delete") && isMovable(row) && action("edit", "Rename or move", () => moveRows([row]))}
    ${isReadable && html`<${IconButton} icon="download" label="Download" of=${row.name} href=${downloadUrl(row)} download="" />`}
    ${isReadable && may("share") && action("share", "Share", () => shareRow(row))}
    ${may("delete") && !/^ipfs:\/\/[^/]+\/./.test(row.path) && action("remove", "Delete", () => deleteRows([row]))}`;
}

export function FileTable({ rows, view, link, chosen, setChosen }) {
  const lastClicked = useRef(null);
  // Shift extends the change to all rows since the last click.
  function toggle(row, { shiftKey }) {
    const here = rows.indexOf(row);
    const last = shiftKey ? rows.findIndex((other) => other.path === lastClicked.current) : -1;
    const range = last < 0 ? [row] : rows.slice(Math.min(here, last), Math.max(here, last) + 1);
    const next = new Set(chosen);
    for (const { path } of range) next[chosen.has(row.path) ? "delete" : "add"](path);
    lastClicked.current = row.path;
    setChosen(next);
  }
  const areAll = rows.every((row) => chosen.has(row.path));
  const sortable = (title, order, direction) => (view.search || view.removed ? { title } : {
    title, sort: (view.order ?? null) === order ? direction : null,
    header: html`<a href=${link({ order, after: null })}>${title}</a>`,
  });
  const columns = [
    {
      title: "", class: "choose",
      header: html`<label><input type="checkbox" aria-label="Select all on this page" checked=${areAll}
        indeterminate=${!areAll && rows.some((row) => chosen.has(row.path))}
        onClick=${() => setChosen(new Set(areAll ? [] : rows.map((row) => row.path)))} /></label>`,
      cell: (row) => html`<label><input type="checkbox" aria-label="Select: ${row.name}" checked=${chosen.has(row.path)}
        onClick=${(event) => toggle(row, event)} /></label>`,
    },
    { ...sortable("Name", null, "ascending"), isRowHeader: true, cell: (row) => html`<${Name} row=${row} link=${link} />` },
    {
      ...sortable("Size", "size", "descending"), class: "number size",
      cell: (row) => (row.size != null ? size(row.size) : row.objects != null ? many(row.objects, "object") : null),
    },
    rows.some((row) => row.until) ? {
      title: "Expires", class: "when", cell: (row) => (row.until ? html`<${Time} at=${row.until} />` : "–"),
    } : {
      ...sortable("Modified", "modified", "descending"), class: "when",
      cell: (row) => row.modified != null && html`<${Time} at=${row.modified} />`,
    },
    { title: "Actions", class: "actions", cell: (row) => html`<${Actions} row=${row} />` },
  ];
  return html`<${Table} label="Files" columns=${columns} rows=${rows} rowKey=${(row) => row.path}
    rowProps=${(row) => ({ class: chosen.has(row.path) ? "chosen" : null })} />`;
}
