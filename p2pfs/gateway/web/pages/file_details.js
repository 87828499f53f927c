// The dialog about one file or stored folder: its metadata and versions, and where its blocks are.

import { isLoggedIn, may, useApi, withQuery } from "./api.js";
import { Badge, Button, Facts, IconButton, Loaded, Meter, Time } from "./components.js";
import { Dialog, openDialog } from "./dialogs.js";
import { deleteRows, restoreRows, useFileApi } from "./file_actions.js";
import { Metadata } from "./file_metadata.js";
import { html, useState } from "./lib.js";
import { bucketOf, downloadUrl, folderOf, nameOf, parentOf } from "./paths.js";
import { count, dateTime, many, sentence, size } from "./text.js";

const PAGE_ROWS = 20;
const ENCRYPTIONS = { AES256: "SSE-S3", "aws:kms": "SSE-KMS", "SSE-C": "SSE-C", client: "By the client that stored it" };

function Version({ row, isCurrent, close }) {
  const when = dateTime(row.modified, "medium");
  const { version } = row;
  const isMarker = row.removed && !row.cid;
  const isReadable = !row.removed && !row.encrypted;
  const address = withQuery("/files", row.type === "folder" ? { path: folderOf(row) }
    : { path: parentOf(row.path), file: row.path, version });
  return html`<li>
    <span>${isReadable ? html`<a href=${address} onClick=${close}>${when}</a>` : when}</span>
    <span class="quiet">${!isMarker && size(row.size)}</span>
    ${row.author && html`<span class="quiet">by ${row.author}</span>`}
    ${isCurrent && html`<${Badge} tone="good">current<//>`}
    ${row.tags?.map((tag) => html`<${Badge}>@${tag}<//>`)}
    ${row.forked && html`<${Badge} tone="warn">fork: the next version may lack its changes<//>`}
    ${row.change && html`<${Badge}>${row.change}<//>`}
    ${row.removed && !row.change && html`<${Badge}>${isMarker ? "delete marker" : "removed"}<//>`}
    ${row.locked && html`<${Badge} tone="warn">locked<//>`}
    <span class="tools">
      ${may("restore") && !isCurrent && !isMarker && html`<${IconButton} icon="restore" label="Restore this version" of=${when}
        onClick=${() => restoreRows([row], { version })} />`}
      ${isReadable && html`<${IconButton} icon="download" label="Download" of=${when} href=${downloadUrl(row)} download="" />`}
      ${may("delete") && !row.removed && !row.locked && row.kind !== "entry" && html`
        <${IconButton} icon="remove" label="Delete this version" of=${when} onClick=${() => deleteRows([row], { version })} />`}
    </span>
  </li>`;
}

function Versions({ path, close }) {
  const [after, setAfter] = useState(null);
  const history = useFileApi("history", { path, after, limit: PAGE_ROWS });
  const purge = async (row) => { if (await deleteRows([row], { permanent: true })) close(); };
  if (history.error?.status === 404) return html`<p class="quiet">No version is left.</p>`;
  return html`<section><h3>Versions</h3><${Loaded} from=${history}>${({ rows, next }) => html`
    <ol class="versions">${rows.map((row, place) => html`
      <${Version} key="${row.version} ${row.modified}" row=${row} isCurrent=${!after && !place && !row.removed} close=${close} />`)}</ol>
    ${!rows.length && html`<p class="quiet">${next ? "The latest versions have not changed it." : "No version is left."}</p>`}
    <div class="buttons">
      ${after && html`<${Button} kind="link" onClick=${() => setAfter(null)}>Newest<//>`}
      ${next && html`<${Button} kind="link" onClick=${() => setAfter(next)}>Older<//>`}
      ${rows[0]?.kind === "object" && may("delete") && (after || rows[0].removed || rows.length > 1) && html`
        <${Button} kind="small risky" icon="remove" onClick=${() => purge(rows[0])}>Delete all versions<//>`}
    </div>`}<//></section>`;
}

function Placement({ row }) {
  const ref = row.kind === "object" && !row.version ? row.path : row.cid;
  const placement = useApi("placement", { ref });
  return html`<section><h3>Where it is stored</h3><${Loaded} from=${placement}>${({ totals, ...rest }) => {
    const found = { ...totals, ...rest };
    const isWeak = found.below_wanted || found.stripes?.degraded || found.stripes?.at_risk;
    const most = Math.max(found.blocks, ...Object.values(found.holders));
    return html`
      <p class="advice ${found.lost ? "lost" : isWeak ? "below" : ""}">${sentence(found.advice.replaceAll("`", ""))}</p>
      <${Facts} rows=${[
        ["Policy", found.policy && sentence(found.policy)],
        found.stripes ? ["Stripes", count(found.stripes.stripes)] : ["Replicas", `at least ${found.fewest} of ${found.wanted}`],
        ["Safety", found.safety && found.safety !== found.advice && sentence(found.safety)],
        ["Space", found.stored_bytes > 0 && `${size(found.stored_bytes)}, ${(found.stored_bytes / found.bytes).toFixed(2)} times`],
      ]} />
      <ul class="holders">${Object.entries(found.holders).map(([name, blocks]) => html`<li>
        <span>${name}</span><${Meter} share=${blocks / most} label="Share of blocks on ${name}" />
        <span class="quiet number">${many(blocks, "block")}</span>
      </li>`)}</ul>`;
  }}<//></section>`;
}

// Follows the file, or the older version that was opened. The row of a removed file names a version but means the file.
function useCurrent(opened) {
  const { data, error } = useFileApi("file", { path: opened.path, version: !opened.removed && opened.version });
  if (opened.path.startsWith("ipfs://")) return opened;
  if (error?.status === 404) return opened.removed ? opened : { path: opened.path, removed: true };
  return data ?? opened;
}

function Details({ row: opened, close }) {
  const row = useCurrent(opened);
  const isObject = Boolean(bucketOf(row.path));
  const hasHistory = !row.path.startsWith("ipfs://") && (isLoggedIn() || !isObject);
  return html`<${Dialog} title=${nameOf(row.path)} size="wide" onClose=${close}>
    <${Facts} rows=${[
      ["Path", html`<bdi>${row.path}</bdi> ${row.removed && html`<${Badge}>removed<//>`}`],
      ["Size", row.size != null && `${size(row.size)}${row.size > 1023 ? ` (${count(row.size)} bytes)` : ""}`],
      ["Type", row.content_type],
      ["Modified", row.modified != null && html`<${Time} at=${row.modified} />`],
      ["Encryption", row.encryption && ENCRYPTIONS[row.encryption]],
      [row.encryption ? "CID of the ciphertext" : "CID", row.cid && html`<code>${row.cid}</code>`],
    ]} />
    ${row.kind === "object" && !row.removed && isLoggedIn() && html`<${Metadata} row=${row} />`}
    ${hasHistory && html`<${Versions} path=${row.path} close=${close} />`}
    ${row.cid && !row.removed && may("see cluster") && html`<${Placement} key=${row.cid} row=${row} />`}
  <//>`;
}

export const showDetails = (row) => openDialog(Details, { row });
