// Creating a bucket, and choosing one that may not exist yet.

import { api, isLimited, may, useApi } from "./api.js";
import { FormDialog } from "./changes.js";
import { Field } from "./components.js";
import { html, useState } from "./lib.js";

const NAME_RULE = "3 to 63 lowercase letters, digits, hyphens and dots.";

export function NewBucket({ close }) {
  const [name, setName] = useState("");
  const [versioning, setVersioning] = useState(false);
  const [lock, setLock] = useState(false);
  const save = () => api("buckets", { method: "POST", body: { name: name.trim(), versioning, lock } });
  return html`<${FormDialog} title="Create a bucket" submit="Create" save=${save} close=${close}>
    <${Field} label="Name" name="name" required value=${name} onValue=${setName}
      help="${NAME_RULE} A bucket cannot be renamed." />
    ${(!isLimited || may("administer")) && html`
      <${Field} label="Versioning" name="versioning" type="checkbox" value=${versioning || lock} disabled=${lock}
        onValue=${setVersioning} help="Keeps overwritten and deleted objects, so that you can restore them. They take space." />`}
    <${Field} label="Object lock" name="lock" type="checkbox" value=${lock} onValue=${setLock}
      help="Lets you protect versions from deletion. It turns on versioning, and neither can be turned off again." />
  <//>`;
}

export function BucketPicks({ chosen, onPick }) {
  const existing = useApi("buckets").data?.buckets ?? [];
  return existing.length > 0 && html`<div class="picks" role="group" aria-label="Existing buckets">
    ${existing.map(({ name }) => html`
      <button type="button" aria-pressed=${chosen.includes(name)} onClick=${() => onPick(name)}>${name}</button>`)}
  </div>`;
}

export const BucketField = ({ value, onValue }) => html`
  <${Field} label="Bucket" name="bucket" required value=${value} onValue=${(text) => onValue(text.trim())}
    help="It is created if it does not exist. ${NAME_RULE}" />
  <${BucketPicks} chosen=${[value]} onPick=${onValue} />`;

export const ensureBucket = (name) => api(`buckets/${encodeURIComponent(name)}`).catch((error) => {
  if (error.status !== 404) throw error;
  return api("buckets", { method: "POST", body: { name } });
});

export function ChooseBucket({ close }) {
  const [name, setName] = useState("");
  return html`<${FormDialog} title="Use a bucket" submit="Open" save=${() => ensureBucket(name)} close=${close}>
    <p>What you upload into a bucket is also there for aws, rclone and every other S3 client.</p>
    <${BucketField} value=${name} onValue=${setName} />
  <//>`;
}
