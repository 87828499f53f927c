// The dialog that shows what a folder and its entries take, as `p2pfs-cli du` does.

import { useApi, withQuery } from "./api.js";
import { Facts, Loaded, Time } from "./components.js";
import { Dialog, openDialog } from "./dialogs.js";
import { html } from "./lib.js";
import { nameOf } from "./paths.js";
import { many, size } from "./text.js";

const POLL_MS = 5000;

function Entry({ entry, path, close }) {
  const name = html`<bdi>${entry.name.slice(path.length) || "(unfinished uploads)"}</bdi>`;
  const isFolder = entry.name.endsWith("/") && entry.name !== path;
  return html`<tr>
    <td>${isFolder ? html`<a href=${withQuery("/files", { path: entry.name })} onClick=${close}>${name}</a>` : name}</td>
    ${[entry.size, entry.space, entry.frees].map((bytes) => html`<td class="number">${bytes == null ? "–" : size(bytes)}</td>`)}
  </tr>`;
}

function Figures({ usage: { total, entries, omitted, counted, unreadable }, path, close }) {
  return html`
    <${Facts} rows=${[
      ["Size", size(total.size)],
      ["Space", `${size(total.space)}, with older versions and redundancy`],
      ["Frees", total.frees != null && `${size(total.frees)} if deleted, once it can no longer be restored`],
      ["Counted", html`<${Time} at=${counted} />`],
    ]} />
    ${unreadable > 0 && html`<p class="advice below">
      ${many(unreadable, "version")} could not be read, so the space may be more, and less may be freed.</p>`}
    ${entries.length > 0 && html`<table>
      <thead><tr><th>Name</th>${["Size", "Space", "Frees"].map((title) => html`<th class="number">${title}</th>`)}</tr></thead>
      <tbody>${entries.map((entry) => html`<${Entry} key=${entry.name} entry=${entry} path=${path} close=${close} />`)}</tbody>
    </table>`}
    ${omitted > 0 && html`<p class="quiet">And ${many(omitted, "smaller entry", "smaller entries")}.</p>`}`;
}

function FolderSpace({ path, close }) {
  const answer = useApi("du", { prefix: path }, { everyMs: POLL_MS });
  return html`<${Dialog} title="Space of ${nameOf(path)}" size="wide" onClose=${close}>
    <${Loaded} from=${answer}>${({ usage, progress }) => html`
      ${usage && html`<${Figures} usage=${usage} path=${path} close=${close} />`}
      ${progress != null && html`<p class="quiet" role="status">Counting: ${Math.floor(100 * progress)} %</p>`}`}
    <//>
  <//>`;
}

export const showSpace = (path) => openDialog(FolderSpace, { path });
