// Turns picked or dropped files and folders into uploads to one folder.

import { api } from "./api.js";
import { Button, toast, toastError } from "./components.js";
import { Icon } from "./icons.js";
import { html, useEffect, useRef, useState } from "./lib.js";
import { bucketOf, nameOf } from "./paths.js";
import { many } from "./text.js";
import { VANISHED } from "./upload_request.js";
import { enqueue } from "./uploads.js";

const MAX_LINES = 4;

// An item is { name, file }, or for a folder { name, entries }: [path inside it, File or null for a directory].
const entriesOf = ({ name, file, entries }) =>
  (file ? [[name, file]] : [[name, null], ...entries.map(([path, inner]) => [`${name}/${path}`, inner])]);

async function upload(path, items) {
  if (!items.length) return;
  const folder = await api("folder", { query: { path, limit: 1 } });
  const isBucket = Boolean(bucketOf(path));
  function partsOf(group) {
    // A bucket takes each file alone. A stored directory takes one archive, and so gets one new version.
    if (isBucket) return group.flatMap(entriesOf).filter(([, file]) => file).map(([name, file]) => ({ path: path + name, file }));
    if (folder.pin) return [{ path, entries: group.flatMap(entriesOf) }];
    return group.map(({ name, file, entries }) => (file ? { path: path + name, file } : { path: `${path}${name}/`, entries }));
  }
  for (const group of folder.pin || items.length > MAX_LINES ? [items] : items.map((item) => [item])) {
    const name = group.length > 1 ? many(group.length, "item") : group[0].name;
    const parts = partsOf(group);
    if (parts.length) enqueue(name, parts, { replace: !isBucket || folder.versioning });
    else toast(`There are no files in ${name}, and a bucket holds only files.`);
  }
}

const fileOf = (entry) => new Promise((resolve) => { entry.file(resolve, () => resolve(VANISHED)); });

async function walk(directory, before = "", found = []) {
  const reader = directory.createReader();
  for (;;) { // a browser gives a hundred at a time
    const entries = await new Promise((resolve, reject) => { reader.readEntries(resolve, reject); });
    if (!entries.length) return found;
    for (const entry of entries) {
      found.push([before + entry.name, entry.isDirectory ? null : await fileOf(entry)]);
      if (entry.isDirectory) await walk(entry, `${before}${entry.name}/`, found);
    }
  }
}

const pickedFiles = (files) => files.map((file) => ({ name: file.name, file }));

function pickedFolder(files) {
  const name = files[0]?.webkitRelativePath.split("/")[0];
  return name ? [{ name, entries: files.map((file) => [file.webkitRelativePath.slice(name.length + 1), file]) }] : [];
}

async function dropped(transfer) {
  // The transfer is empty after the event, so everything is taken from it before the first await.
  const entries = [...transfer.items].map((item) => item.webkitGetAsEntry?.()).filter(Boolean);
  if (!entries.length) return pickedFiles([...transfer.files]);
  return Promise.all(entries.map(async (entry) =>
    ({ name: entry.name, ...(entry.isDirectory ? { entries: await walk(entry) } : { file: await fileOf(entry) }) })));
}

function useDrop(path, disabled) {
  const [isOver, setOver] = useState(false);
  useEffect(() => {
    const stop = new AbortController();
    const on = (type, handle) => addEventListener(type, (event) => {
      if (!event.dataTransfer?.types.includes("Files")) return;
      event.preventDefault(); // or the browser would leave the page to show the file
      handle(event);
    }, { signal: stop.signal });
    on("dragover", () => setOver(!disabled));
    on("dragleave", (event) => { if (!event.relatedTarget) setOver(false); });
    on("drop", (event) => {
      setOver(false);
      if (disabled) toast("Nothing can be uploaded into this folder.");
      else dropped(event.dataTransfer).then((items) => upload(path, items)).catch(toastError);
    });
    return () => stop.abort();
  }, [path, disabled]);
  return isOver;
}

export function UploadControls({ path, disabled }) {
  const isOver = useDrop(path, disabled);
  const files = useRef(null);
  const folder = useRef(null);
  const onPick = (itemsOf) => ({ target }) => {
    upload(path, itemsOf([...target.files])).catch(toastError);
    target.value = "";
  };
  return html`
    <${Button} icon="folder" disabled=${disabled} onClick=${() => folder.current.click()}>Upload folder<//>
    <${Button} kind="primary" icon="upload" disabled=${disabled} onClick=${() => files.current.click()}>Upload files<//>
    <input ref=${files} id="pick-files" type="file" multiple hidden onChange=${onPick(pickedFiles)} />
    <input ref=${folder} id="pick-folder" type="file" webkitdirectory hidden onChange=${onPick(pickedFolder)} />
    ${isOver && html`<div id="drop"><${Icon} name="upload" /><p>Drop to upload into <bdi>${nameOf(path)}</bdi></p>
      ${!bucketOf(path) && html`<p class="help">This is not a bucket: S3 clients will not see these files.</p>`}</div>`}`;
}
