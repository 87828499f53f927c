// The list of buckets. /buckets/NAME is in bucket.js.

import { isLimited, may, useApi, withQuery } from "./api.js";
import { Bucket, filesUrl } from "./bucket.js";
import { NewBucket } from "./bucket_choice.js";
import { Redundancy } from "./bucket_settings.js";
import { Badge, Button, Empty, IconButton, Loaded, Meter, PageHeader, Table, Time, toast } from "./components.js";
import { openDialog } from "./dialogs.js";
import { Icon } from "./icons.js";
import { html } from "./lib.js";
import { count, many, size } from "./text.js";

const REFRESH_MS = 5000;

const Usage = ({ bucket: { name, bytes, quota } }) => (quota
  ? html`<span class="usage">${size(bytes)} of ${size(quota)}
    <${Meter} share=${bytes / quota} label="Quota of ${name}" /></span>`
  : size(bytes));

const Badges = ({ bucket }) => html`<span class="badges">
  ${bucket.is_public ? html`<${Badge} tone="warn">Public<//>` : html`<${Badge}>Private<//>`}
  ${bucket.versioning === "enabled" && html`<${Badge} tone="good">Versioned<//>`}
  ${bucket.lock && html`<${Badge} tone="good">Object lock<//>`}
  ${bucket.encryption.algorithm !== "off" && html`<${Badge} tone="good">Encrypted<//>`}
  ${bucket.lifecycle.length > 0 && html`<${Badge}>${many(bucket.lifecycle.length, "lifecycle rule")}<//>`}
</span>`;

const COLUMNS = [
  { title: "Name", cell: ({ name }) => html`
    <a class="named" href="/buckets/${name}"><${Icon} name="bucket" />${name}</a>` },
  { title: "Objects", class: "number", cell: (bucket) => count(bucket.objects) },
  { title: "Size", class: "number", cell: (bucket) => html`<${Usage} bucket=${bucket} />` },
  { title: "Settings", class: "unlabelled spaced", cell: (bucket) => html`<${Badges} bucket=${bucket} />` },
  !isLimited && { title: "Redundancy", class: "wide widest nowrap", cell: (it) => html`<${Redundancy} ...${it.redundancy} />` },
  { title: "Created", class: "wide widest", cell: (bucket) => html`<${Time} at=${bucket.created} />` },
  { title: "Actions", class: "actions", cell: ({ name }) => html`
    <${IconButton} icon="folder" label="Browse" of=${name} href=${filesUrl(name)} />
    <${IconButton} icon="right" label="Settings" of=${name} href="/buckets/${name}" />` },
].filter(Boolean);

function BucketList({ after }) {
  const list = useApi("buckets", { after }, { everyMs: REFRESH_MS });
  async function create() {
    const bucket = await openDialog(NewBucket);
    if (!bucket) return;
    toast(`Created the bucket ${bucket.name}.`);
    list.reload();
  }
  const empty = html`<${Empty} icon="bucket" title=${after ? "No more buckets" : "No buckets yet"}>
    <p>A bucket holds objects for aws, rclone, restic and every other S3 client. All nodes serve the same buckets.</p>
  <//>`;
  return html`
    <${PageHeader} title="Buckets" help="Where S3 clients keep their objects.">
      ${may("store") && html`<${Button} kind="primary" icon="plus" onClick=${create}>Create bucket<//>`}
    <//>
    <section class="card flush" id="buckets"><${Loaded} from=${list}>${({ buckets }) => html`
      <${Table} label="Buckets" columns=${COLUMNS} rows=${buckets} rowKey=${(bucket) => bucket.name} empty=${empty} />`}
    <//></section>
    <nav class="buttons paging" aria-label="More buckets" hidden=${!after && !list.data?.next}>
      ${after && html`<${Button} href="/buckets">First page<//>`}
      ${list.data?.next && html`<${Button} href=${withQuery("/buckets", { after: list.data.next })}>Next page<//>`}
    </nav>`;
}

export default function Buckets({ rest: [name], query }) {
  return name ? html`<${Bucket} key=${name} name=${name} />` : html`<${BucketList} after=${query.after} />`;
}
