// The access keys of S3 clients.

import { api, useApi } from "./api.js";
import { BucketField, BucketPicks, ensureBucket } from "./bucket_choice.js";
import { Choice, confirmChange, FormDialog } from "./changes.js";
import {
  Badge, Button, Copyable, Empty, Field, IconButton, Loaded, PageHeader, SearchBox, Table, Time, toast,
} from "./components.js";
import { Dialog, openDialog } from "./dialogs.js";
import { Icon } from "./icons.js";
import { html, useEffect, useState } from "./lib.js";
import { navigate } from "./router.js";
import { contains, sentence } from "./text.js";

const REFRESH_MS = 10000;
const DAY_S = 86400;
const ROLES = [
  ["read", "Read", "List and download objects."],
  ["backup", "Backup", "Also upload new objects and create buckets, but not delete or overwrite."],
  ["restic", "Restic", "Also delete restic's lock files, but no backups."],
  ["store", "Store", "Also overwrite and delete objects, and delete buckets."],
  ["admin", "Admin", "Also change the settings of buckets, and bypass governance locks."
    + " Without any limit, it also administers the cluster in this console."],
];
const LIFETIMES = [["", "Never"], ["1", "In a day"], ["7", "In 7 days"], ["30", "In 30 days"], ["90", "In 90 days"],
  ["365", "In a year"], ["other", "After a number of days …"]];

const splitNames = (text) => text.split(/[\s,]+/).filter(Boolean);

// The names are typed or picked: a key may be for a bucket that its client has yet to create.
function BucketNames({ text, onText }) {
  const names = splitNames(text);
  const toggle = (name) =>
    onText((names.includes(name) ? names.filter((other) => other !== name) : [...names, name]).join(", "));
  return html`
    <${Field} label="Bucket names" name="buckets" required placeholder="Separated by commas"
      value=${text} onValue=${onText} />
    <${BucketPicks} chosen=${names} onPick=${toggle} />`;
}

function NewKey({ bucket = "", isImport = false, close }) {
  const [name, setName] = useState("");
  const [role, setRole] = useState("store");
  const [scope, setScope] = useState(bucket ? "some" : "all");
  const [names, setNames] = useState(bucket);
  const [lifetime, setLifetime] = useState("");
  const [days, setDays] = useState("");
  const [prefix, setPrefix] = useState("");
  const [accessKey, setAccessKey] = useState("");
  const [secret, setSecret] = useState("");
  function save() {
    const buckets = scope === "some" ? splitNames(names) : [];
    // To the API, no bucket means all of them.
    if (scope === "some" && !buckets.length) throw new Error("Name at least one bucket.");
    const expiry = lifetime && { expires_s: DAY_S * Number(lifetime === "other" ? days : lifetime) };
    const folder = scope === "some" && prefix && { prefix: prefix.trim() };
    const given = isImport && { access_key: accessKey.trim(), secret_key: secret.trim() };
    return api("keys", { method: "POST", body: { name: name.trim(), role, buckets, ...expiry, ...folder, ...given } });
  }
  const action = isImport ? "Import" : "Create";
  return html`<${FormDialog} title="${action} a key" submit=${action} save=${save} close=${close}>
    ${isImport && html`<div class="fields">
      <${Field} label="Access key" name="access_key" required value=${accessKey} onValue=${setAccessKey} />
      <${Field} label="Secret key" name="secret_key" type="password" autocomplete="new-password" required
        value=${secret} onValue=${setSecret} />
    </div>`}
    <${Field} label="Name" name="name" placeholder="What will use it, such as laptop backup"
      value=${name} onValue=${setName} />
    <${Choice} label="Role" name="role" options=${ROLES} value=${role} onValue=${setRole} />
    <div class="fields">
      <${Field} label="Buckets" name="scope" options=${[["all", "All buckets"], ["some", "Only some …"]]}
        value=${scope} onValue=${setScope} />
      <${Field} label="Expires" name="lifetime" options=${LIFETIMES} value=${lifetime} onValue=${setLifetime} />
    </div>
    ${scope === "some" && html`
      <${BucketNames} text=${names} onText=${setNames} />
      <${Field} label="Prefix (optional)" name="prefix" placeholder="The only folder for this key, such as loki/"
        value=${prefix} onValue=${setPrefix} />`}
    ${lifetime === "other" && html`
      <${Field} label="Days until it expires" name="days" type="number" min="1" required
        value=${days} onValue=${setDays} />`}
  <//>`;
}

function Secret({ created: { key, secret_key: secret, endpoint, region, note, snippets }, close }) {
  const [client, setClient] = useState(key.role === "restic" ? "restic" : "aws");
  return html`<${Dialog} title="The key ${key.name} is ready" size="wide" onClose=${close}>
    <p class="caution"><${Icon} name="warning" /><span><b>Copy the secret key now.</b> It is not shown again.</span></p>
    <div class="credentials">
      <${Copyable} label="Access key" text=${key.access_key} />
      <${Copyable} label="Secret key" text=${secret} />
      ${endpoint && html`<${Copyable} label="Endpoint" text=${endpoint} />`}
      <${Copyable} label="Region" text=${region} />
      ${note && html`<p class="help">${sentence(note)}</p>`}
    </div>
    <div class="picks" role="group" aria-label="Client">${Object.keys(snippets).map((name) => html`
      <button type="button" aria-pressed=${name === client} onClick=${() => setClient(name)}>${name}</button>`)}</div>
    <div class="snippet"><${Copyable} label="Lines to paste for ${client}" text=${snippets[client]} /></div>
    <div class="buttons"><${Button} kind="primary" onClick=${close}>Done<//></div>
  <//>`;
}

function ResticKey({ onCreated, close }) {
  const [name, setName] = useState("restic");
  const [bucket, setBucket] = useState("backups");
  const [created, setCreated] = useState(null);
  async function save() {
    await ensureBucket(bucket);
    setCreated(await api("keys", { method: "POST", body: { name: name.trim(), role: "restic", buckets: [bucket] } }));
    onCreated();
  }
  if (!created) {
    return html`<${FormDialog} title="A key for restic" submit="Create" save=${save} close=${close}>
      <p>It can back up and restore, but cannot delete or overwrite a backup, even if its machine is broken into.</p>
      <${Field} label="Name" name="name" value=${name} onValue=${setName} />
      <${BucketField} value=${bucket} onValue=${setBucket} />
    <//>`;
  }
  return html`<${Dialog} title="The key for restic is ready" size="wide" onClose=${close}>
    <p class="caution"><${Icon} name="warning" /><span><b>Copy these lines now.</b> The secret key is not shown again.</span></p>
    <div class="snippet"><${Copyable} label="Lines to paste for restic" text=${created.snippets.restic} help=${created.note} /></div>
    <p>restic asks for a new password: keep it, since nothing can be restored without it. Then run <code>restic backup FOLDER</code>.</p>
    <p><code>restic forget</code> and <code>prune</code> need another key, with the role store. Keep that one on another machine.</p>
    <div class="buttons"><${Button} kind="primary" onClick=${close}>Done<//></div>
  <//>`;
}

const titleOf = (key) => key.name || key.access_key;
const scopeOf = ({ buckets, prefix }) => buckets.map((name) => (prefix ? `${name}/${prefix}` : name)).join(", ");

const Expiry = ({ of: { is_expired: isExpired, expires } }) => (isExpired ? html`<${Badge} tone="bad">Expired<//>`
  : expires ? html`<${Time} at=${expires} />` : "never");

export default function Keys({ query }) {
  const list = useApi("keys", {}, { everyMs: REFRESH_MS });
  const [search, setSearch] = useState("");
  async function create(bucket) {
    const created = await openDialog(NewKey, { bucket });
    if (!created) return;
    list.reload();
    await openDialog(Secret, { created });
  }
  async function importKey() {
    const imported = await openDialog(NewKey, { isImport: true });
    if (!imported) return;
    toast(`Imported ${titleOf(imported.key)}.`);
    list.reload();
  }
  async function revoke(key) {
    const request = { path: `keys/${encodeURIComponent(key.access_key)}`, method: "DELETE" };
    const question = { title: `Revoke ${titleOf(key)}?`, action: "Revoke" };
    if (!await confirmChange(request, question)) return;
    toast(`Revoked ${titleOf(key)}.`);
    list.reload();
  }
  // A bucket's page links here, to create a key for that bucket.
  useEffect(() => {
    if (!query.bucket) return;
    navigate("/keys", { replace: true });
    create(query.bucket);
  }, [query.bucket]);
  const columns = [
    { title: "Name", cell: ({ name }) => html`<span class="named">
      <${Icon} name="key" />${name ? html`<bdi>${name}</bdi>` : html`<span class="quiet">No name</span>`}
    </span>` },
    { title: "Access key", class: "unlabelled names", cell: (key) => html`<code>${key.access_key}</code>` },
    { title: "Role", class: "unlabelled",
      cell: ({ role }) => html`<${Badge} tone=${role === "admin" ? "warn" : ""}>${role}<//>` },
    { title: "Buckets", class: "names", cell: (key) => scopeOf(key) || "all" },
    { title: "Created", class: "wide widest", cell: (key) => html`<${Time} at=${key.created} />` },
    { title: "Last used",
      cell: (key) => (key.last_used ? html`<span title="Recorded once an hour"><${Time} at=${key.last_used} /></span>`
        : "no record") },
    { title: "Expires", cell: (key) => html`<${Expiry} of=${key} />` },
    { title: "Actions", class: "actions", cell: (key) => html`
      <${IconButton} icon="remove" label="Revoke" of=${titleOf(key)} onClick=${() => revoke(key)} />` },
  ];
  const matches = (key) =>
    contains([key.name, key.access_key, scopeOf(key)].join("\n"), search);
  const empty = search ? html`<${Empty} icon="search" title="No key matches" />`
    : html`<${Empty} icon="key" title="No keys yet">
    <p>Give each program a key of its own, so that you can revoke one without stopping the others.</p><//>`;
  const endpoint = list.data?.endpoint;
  const help = html`For S3 clients, on every node.${endpoint && html` Endpoint: <code>${endpoint}</code>`}`;
  return html`
    <${PageHeader} title="Keys" help=${help}>
      <${Button} onClick=${importKey}>Import key<//>
      <${Button} onClick=${() => openDialog(ResticKey, { onCreated: list.reload })}>Key for restic<//>
      <${Button} kind="primary" icon="plus" onClick=${() => create()}>Create key<//>
    <//>
    <section class="card flush" id="keys"><${Loaded} from=${list}>${({ keys }) => html`
      <div class="toolbar"><${SearchBox} label="Search keys" value=${search} onValue=${setSearch} /></div>
      <${Table} label="Keys" columns=${columns} rows=${keys.filter(matches)} rowKey=${(key) => key.access_key}
        empty=${empty} />`}
    <//></section>`;
}
