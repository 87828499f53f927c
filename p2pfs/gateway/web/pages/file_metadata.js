// An object's metadata and tags, and their editor.

import { api, may } from "./api.js";
import { FormDialog } from "./changes.js";
import { Button, IconButton, Loaded, toast } from "./components.js";
import { openDialog } from "./dialogs.js";
import { useFileApi } from "./file_actions.js";
import { html, useId, useState } from "./lib.js";
import { filesChanged } from "./live.js";
import { nameOf } from "./paths.js";

const HEADERS = {
  title: "Metadata", route: "metadata", field: "headers",
  names: ["Content-Type", "Cache-Control", "Content-Disposition", "Content-Encoding", "Content-Language", "Expires", "x-amz-meta-"],
  help: "Your own names begin with x-amz-meta-. As in S3, saving writes the object anew: it gets today's date and,"
    + " with versioning, another version with the bucket's default lock.",
};
const TAGS = {
  title: "Tags", route: "tags", field: "tags", names: [],
  help: "Up to 10. Policies and lifecycle rules can select objects by their tags.",
};

function PairsForm({ kind, row: { path, version }, seen, close }) {
  const stored = Object.entries(seen[kind.field]);
  const [pairs, setPairs] = useState(stored.length ? stored : [["", ""]]);
  const id = useId();
  function save() {
    const given = pairs.filter(([name, value]) => name || value);
    const repeated = given.find(([name], place) => given.findIndex(([other]) => other === name) < place);
    if (repeated) throw new Error(`the name “${repeated[0]}” is given twice`);
    const body = { [kind.field]: Object.fromEntries(given), revision: seen.revision };
    return api(kind.route, { method: "PUT", query: { path, version }, body }).finally(filesChanged);
  }
  return html`<${FormDialog} title="${kind.title} of ${nameOf(path)}" size="wide" save=${save} close=${close}>
    <div class="pair-fields">
      ${pairs.map((pair, place) => html`<div>
        ${["Name", "Value"].map((label, side) => html`<input name="${label.toLowerCase()}${place}" placeholder=${label}
          aria-label="${label} ${place + 1}" list=${side ? null : id} autocomplete="off" autocapitalize="off"
          spellcheck=${false} value=${pair[side]}
          onInput=${({ target }) => setPairs(pairs.with(place, pair.with(side, target.value)))} />`)}
        <${IconButton} icon="remove" label="Remove" of=${pair[0]} onClick=${() => setPairs(pairs.toSpliced(place, 1))} />
      </div>`)}
      <${Button} icon="plus" onClick=${() => setPairs([...pairs, ["", ""]])}>Add<//>
      <datalist id=${id}>${kind.names.map((name) => html`<option value=${name} />`)}</datalist>
    </div>
    <p class="help">${kind.help}</p>
  <//>`;
}

function Pairs({ kind, row, seen, isEditable }) {
  if (!seen[kind.field]) return null;
  const pairs = Object.entries(seen[kind.field]);
  const edit = async () => { if (await openDialog(PairsForm, { kind, row, seen })) toast(`${kind.title}: saved.`); };
  return html`<section id=${kind.route} class="pairs">
    <header><h3>${kind.title}</h3>
      ${isEditable && html`<${Button} kind="link" aria-label="Edit: ${kind.title}" onClick=${edit}>Edit<//>`}</header>
    ${pairs.length ? html`<dl>${pairs.map(([name, value]) => html`<dt><bdi>${name}</bdi></dt><dd><bdi>${value}</bdi></dd>`)}</dl>`
      : html`<p class="help">None</p>`}
  </section>`;
}

export function Metadata({ row }) {
  const loaded = useFileApi("metadata", { path: row.path, version: row.version });
  return html`<${Loaded} from=${loaded}>${(seen) => html`
    <${Pairs} kind=${HEADERS} row=${row} seen=${seen} isEditable=${may("overwrite") && !row.version} />
    <${Pairs} kind=${TAGS} row=${row} seen=${seen} isEditable=${may("overwrite")} />`}<//>`;
}
