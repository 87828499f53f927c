// The preview of a file. Stored content never runs as a part of the console: pages are shown as their source.

import { errorOf, may, useLoad } from "./api.js";
import { Button, Empty, IconButton, Loaded } from "./components.js";
import { Dialog } from "./dialogs.js";
import { useFileApi } from "./file_actions.js";
import { showDetails } from "./file_details.js";
import { html, useState } from "./lib.js";
import { contentUrl, downloadUrl, iconOf, mediaOf, nameOf } from "./paths.js";
import { shareRow } from "./shares.js";
import { dateTime, size } from "./text.js";

const TEXT_BYTES = 256 * 1024;

// A limited access key sees no CID.
const freshUrl = (row) => contentUrl(row, { fresh: row.cid?.slice(-12) ?? row.modified });

const NoPreview = ({ row, why }) => html`<${Empty} icon=${iconOf(row)} title="No preview">
  <p>${why}</p>
  ${!row.encrypted && row.type === "file" && html`
    <${Button} kind="primary" icon="download" href=${downloadUrl(row)} download="">Download ${size(row.size)}<//>`}
<//>`;

// Returns { text, note }, or null for binary data.
function decode(bytes, contentType, isCut) {
  const marked = { "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.slice(0, 2).join()];
  if (!marked && bytes.includes(0)) return null;
  const encoding = marked ?? /charset="?([\w-]+)/i.exec(contentType)?.[1] ?? "utf-8";
  try {
    return { text: new TextDecoder(encoding, { fatal: true }).decode(bytes, { stream: isCut }) };
  } catch {
    return { text: new TextDecoder("windows-1252").decode(bytes), note: `This is not ${encoding.toUpperCase()}; shown as Windows-1252.` };
  }
}

async function loadText(row, signal) {
  if (row.size === 0) return { text: "", note: "This file is empty." };
  const answer = await fetch(contentUrl(row), { headers: { Range: `bytes=0-${TEXT_BYTES - 1}` }, signal });
  if (!answer.ok) throw errorOf(answer.status, await answer.text());
  return decode(new Uint8Array(await answer.arrayBuffer()), row.content_type ?? "", row.size > TEXT_BYTES);
}

function Text({ row }) {
  const loaded = useLoad((signal) => loadText(row, signal), []);
  return html`<${Loaded} from=${loaded}>${(found) => (found ? html`<div class="text">
    ${found.note && html`<p class="help">${found.note}</p>`}
    ${row.size > TEXT_BYTES && html`<p class="help">The first ${size(TEXT_BYTES)} of ${size(row.size)}.</p>`}
    <pre tabindex="0">${found.text}</pre>
  </div>` : html`<${NoPreview} row=${row} why="This is not text, an image, a PDF, audio or video." />`)}<//>`;
}

function Content({ row }) {
  const [hasFailed, setFailed] = useState(false);
  if (row.encrypted) return html`<${NoPreview} row=${row} why="It is encrypted with a key that only its client has." />`;
  if (row.type !== "file") return html`<${NoPreview} row=${row} why="This is a ${row.type}." />`;
  if (hasFailed) return html`<${NoPreview} row=${row} why="The browser could not load or decode this file." />`;
  const source = { src: freshUrl(row), onError: () => setFailed(true) };
  const name = nameOf(row.path);
  switch (mediaOf(row)) {
    case "image": return html`<img alt=${name} ...${source} />`;
    case "video": return html`<video controls preload="metadata" aria-label=${name} ...${source} />`;
    case "audio": return html`<audio controls preload="metadata" aria-label=${name} ...${source} />`;
    case "pdf": return navigator.pdfViewerEnabled === false ? html`<${NoPreview} row=${row} why="This browser has no PDF viewer." />`
      : html`<iframe title=${name} src=${source.src} />`;
    default: return html`<${Text} row=${row} />`;
  }
}

// `show(path)` previews another of the folder's `rows`, and `show(null)` closes the preview.
export function Preview({ path, version, rows, show }) {
  const file = useFileApi("file", { path, version });
  const row = file.data && { ...file.data, version };
  const files = version ? [] : rows.filter((other) => other.type === "file" && !other.removed);
  const place = files.findIndex((other) => other.path === path);
  const step = (by) => place >= 0 && show(files.at((place + by) % files.length).path);
  function onKeyDown(event) {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (by && !event.altKey && !event.target.closest("video, audio, pre")) step(by);
  }
  const isReadable = row?.type === "file" && !row.encrypted;
  const tools = html`
    ${place >= 0 && files.length > 1 && html`<span class="steps">
      <${IconButton} icon="left" label="Previous file" onClick=${() => step(-1)} />
      <span class="quiet">${place + 1} of ${files.length}</span>
      <${IconButton} icon="right" label="Next file" onClick=${() => step(1)} />
    </span>`}
    ${row && html`<${IconButton} icon="info" label="Details and versions" onClick=${() => showDetails(row)} />`}
    ${isReadable && html`
      <${IconButton} icon="external" label="Open in a new tab" href=${contentUrl(row)} target="_blank" rel="noopener" />
      <${IconButton} icon="download" label="Download" href=${downloadUrl(row)} download="" />
      ${may("share") && !version && html`<${IconButton} icon="share" label="Share" onClick=${() => shareRow(row)} />`}`}`;
  const title = nameOf(path) + (version && row?.modified ? `, as of ${dateTime(row.modified)}` : "");
  return html`<${Dialog} id="preview" title=${title} size="full" tools=${tools} onClose=${() => show(null)} onKeyDown=${onKeyDown}>
    <div class="stage"><${Loaded} from=${file}>${() => html`<${Content} key="${freshUrl(row)} ${row.content_type}" row=${row} />`}<//></div>
  <//>`;
}
