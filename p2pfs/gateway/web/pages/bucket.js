// One bucket: its usage, its settings and its lifecycle rules.

import { may, useApi, withQuery } from "./api.js";
import { Lifecycle } from "./bucket_lifecycle.js";
import { Settings } from "./bucket_settings.js";
import { confirmChange } from "./changes.js";
import { Button, Loaded, Meter, PageHeader, toast } from "./components.js";
import { deleteRows } from "./file_actions.js";
import { Icon } from "./icons.js";
import { html } from "./lib.js";
import { navigate } from "./router.js";
import { count, date, size } from "./text.js";

const REFRESH_MS = 5000;

export const filesUrl = (name) => withQuery("/files", { path: `s3://${name}/` });

const Figure = ({ label, value, children }) =>
  html`<div class="card"><dt>${label}</dt><dd><b>${value}</b>${children}</dd></div>`;

const Usage = ({ bucket }) => html`<dl id="usage" class="figures">
  <${Figure} label="Size" value=${size(bucket.bytes)}>${bucket.quota > 0 && html`
    <span class="quiet">of ${size(bucket.quota)}</span>
    <${Meter} share=${bucket.bytes / bucket.quota} label="Quota" />`}<//>
  <${Figure} label="Objects" value=${count(bucket.objects)} />
  <${Figure} label="Older versions" value=${count(bucket.versions)} />
  <${Figure} label="Unfinished uploads" value=${count(bucket.uploads)} />
</dl>`;

function Deletion({ name, onChange }) {
  async function empty() {
    await deleteRows([{ path: `s3://${name}/`, type: "folder", kind: "bucket" }], { permanent: true });
    onChange();
  }
  async function remove() {
    const question = { title: `Delete the bucket ${name}?`, action: "Delete" };
    if (!await confirmChange({ path: `buckets/${name}`, method: "DELETE" }, question)) return;
    toast(`Deleted the bucket ${name}.`);
    navigate("/buckets", { replace: true });
  }
  return html`<section class="card card-head" aria-labelledby="deletion-title">
    <div>
      <h2 id="deletion-title">Deletion</h2>
      <p class="help">Only an empty bucket can be deleted. Emptying deletes all objects with their older versions.</p>
    </div>
    <div class="buttons">
      <${Button} kind="risky" onClick=${empty}>Empty bucket<//>
      <${Button} kind="risky" icon="remove" onClick=${remove}>Delete bucket<//>
    </div>
  </section>`;
}

export function Bucket({ name }) {
  const details = useApi(`buckets/${name}`, {}, { everyMs: REFRESH_MS });
  return html`
    <a class="back" href="/buckets"><${Icon} name="left" />Buckets</a>
    <${PageHeader} title=${name} help=${details.data && `Created ${date(details.data.created)}`}>
      ${details.data && html`
        ${may("manage keys") && html`<${Button} icon="key" href=${withQuery("/keys", { bucket: name })}>Create key<//>`}
        <${Button} kind="primary" icon="folder" href=${filesUrl(name)}>Browse<//>`}
    <//>
    <div class="cards"><${Loaded} from=${details}>${(bucket) => html`
      <${Usage} bucket=${bucket} />
      <${Settings} bucket=${bucket} onChange=${details.reload} />
      <${Lifecycle} bucket=${bucket} onChange=${details.reload} />
      ${may("delete") && html`<${Deletion} name=${name} onChange=${details.reload} />`}`}
    <//></div>`;
}
