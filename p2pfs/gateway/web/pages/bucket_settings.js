// A bucket's settings, from access to website: what each is now, and how it is changed.

import { api, isLimited, may } from "./api.js";
import { editDocument } from "./bucket_documents.js";
import { change, Choice, confirmChange, FormDialog } from "./changes.js";
import { Badge, Button, Field, toast, toastError } from "./components.js";
import { openDialog } from "./dialogs.js";
import { html, useState } from "./lib.js";
import { live } from "./live.js";
import { many, sentence, size } from "./text.js";

const QUOTA_UNITS = { bytes: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };

const put = (bucket, setting, body) =>
  ({ path: `buckets/${bucket.name}/${setting}`, method: "PUT", query: { revision: bucket.revisions[setting] }, body });

// What new objects get, which is less than the setting where disks or nodes are too few.
export function Redundancy({ parity, replicas }) {
  const { status } = live.use();
  if (parity) return `Parity ${parity}${status?.parity?.code === parity && !status.parity.survives ? ", not possible now" : ""}`;
  return `${status?.replicas_possible < replicas ? `${status.replicas_possible} of ` : ""}${many(replicas, "replica")}`;
}

function setAccess(bucket, access) {
  const request = put(bucket, "access", { access, replace: bucket.access === "custom" });
  return confirmChange(request, { title: `Make ${bucket.name} ${access}?`, action: `Make ${access}` });
}

function access(bucket) {
  const exposure = bucket.is_public ? html`<${Badge} tone="warn">Public<//>` : "Private";
  return {
    value: bucket.access === "custom" ? html`${exposure} with a custom policy or ACL` : exposure,
    help: bucket.access_note || (bucket.access === "public" ? "Anyone can download its objects through S3, without a key."
      : bucket.is_public ? "Some S3 requests need no key." : "S3 clients need a key."),
    actions: [
      ...["private", "public"].filter((other) => other !== bucket.access)
        .map((other) => [`Make ${other}`, () => setAccess(bucket, other)]),
      ["Edit policy", () => editDocument(bucket.name, "policy")],
    ],
  };
}

const cors = ({ name, cors_rules: rules }) => ({
  value: rules === null ? "Not shown to this key" : rules ? many(rules, "rule") : "Off",
  help: "Lets scripts of other websites use the bucket. It grants no access by itself.",
  actions: rules === null ? [] : [["Edit", () => editDocument(name, "cors")]],
});

function versioning(bucket) {
  const set = (status, action) => [action, () =>
    change(put(bucket, "versioning", { status }), { title: `${action} versioning of ${bucket.name}?`, action })];
  if (bucket.versioning !== "enabled") {
    const help = `Overwriting or deleting an object destroys its content${
      bucket.versioning === "suspended" ? ", unless that was written while versioning was enabled" : ""}.`;
    return { value: sentence(bucket.versioning), help, actions: [set("enabled", "Enable")] };
  }
  const help = "Overwritten and deleted objects are kept as older versions, and can be restored.";
  return bucket.lock ? { value: "Enabled", help: `${help} Object lock keeps it enabled.`, actions: [] }
    : { value: "Enabled", help, actions: [set("suspended", "Suspend")] };
}

function LockForm({ bucket, close }) {
  const [mode, setMode] = useState(bucket.lock?.mode ?? "");
  const [period, setPeriod] = useState(bucket.lock?.years ?? bucket.lock?.days ?? 30);
  const [unit, setUnit] = useState(bucket.lock?.years ? "years" : "days");
  const verb = bucket.lock ? "Change" : "Turn on";
  const save = () => change(put(bucket, "lock", mode ? { mode, [unit]: Number(period) } : {}), {
    title: `${verb} object lock for ${bucket.name}?`, action: verb, typed: mode === "COMPLIANCE" && bucket.name,
  });
  return html`<${FormDialog} title="Object lock" save=${save} close=${close}>
    <${Choice} label="Retention of new versions" name="mode" value=${mode} onValue=${setMode} options=${[
      ["", "None", "A version is locked only if the client asks for it."],
      ["GOVERNANCE", "Governance", "Only an admin key can delete a version early."],
      ["COMPLIANCE", "Compliance", "Nobody can delete a version early, not even you."],
    ]} />
    ${mode && html`<div class="fields">
      <${Field} label="Retain for" name="period" type="number" min="1" required value=${period} onValue=${setPeriod} />
      <${Field} label="Unit" name="unit" options=${[["days", "days"], ["years", "years"]]}
        value=${unit} onValue=${setUnit} />
    </div>`}
  <//>`;
}

function lock(bucket) {
  const edit = (label) => [[label, () => openDialog(LockForm, { bucket })]];
  if (!bucket.lock) {
    const help = "Protects versions from deletion for a set time.";
    return bucket.versioning === "enabled" ? { value: "Off", help, actions: edit("Set up") }
      : { value: "Off", help: `${help} It needs versioning.`, actions: [] };
  }
  const { mode, days, years } = bucket.lock;
  if (!mode) return { value: "On", help: "A version is locked only if the client asks for it.", actions: edit("Edit") };
  return {
    value: `${sentence(mode.toLowerCase())}, ${years ? many(years, "year") : many(days, "day")}`,
    help: `${mode === "COMPLIANCE" ? "Nobody" : "Only an admin key"} can delete a new version before then.`,
    actions: edit("Edit"),
  };
}

function QuotaForm({ bucket, close }) {
  // The largest unit that shows the quota exactly, so that saving it again changes nothing.
  const exact = bucket.quota
    ? Object.keys(QUOTA_UNITS).findLast((name) => bucket.quota % QUOTA_UNITS[name] === 0) : "GiB";
  const [unit, setUnit] = useState(exact);
  const [amount, setAmount] = useState(bucket.quota ? bucket.quota / QUOTA_UNITS[exact] : "");
  function save() {
    // The API takes 0 for "no limit", which is the opposite of what a typed 0 says.
    if (amount !== "" && !Number(amount)) throw new Error("A quota must be above 0.");
    const bytes = Math.ceil(Number(amount) * QUOTA_UNITS[unit]);
    const question = { title: `Limit ${bucket.name} to ${size(bytes)}?`, action: "Set the quota" };
    return change(put(bucket, "quota", { bytes }), question);
  }
  return html`<${FormDialog} title="Quota" save=${save} close=${close}>
    <div class="fields">
      <${Field} label="Limit" name="amount" type="number" min="0" step="any" placeholder="No limit"
        value=${amount} onValue=${setAmount} />
      <${Field} label="Unit" name="unit" options=${Object.keys(QUOTA_UNITS).map((name) => [name, name])}
        value=${unit} onValue=${setUnit} />
    </div>
    <p class="help">The bucket holds ${size(bucket.bytes)} now. Leave the field empty for no limit.</p>
  <//>`;
}

const quota = (bucket) => ({
  value: bucket.quota ? size(bucket.quota) : "No limit",
  help: "Writes beyond a quota are refused. Older versions and unfinished uploads count.",
  actions: [["Edit", () => openDialog(QuotaForm, { bucket })]],
});

const numbers = (from, to) => Array.from({ length: to - from + 1 }, (_, place) => [from + place, from + place]);

const describeCode = (data, parity) => `${data}+${parity} needs ${data + parity} disks, survives the loss of ${parity},`
  + ` and takes ${Number((1 + parity / data).toFixed(2))} times the size.`;

function RedundancyForm({ bucket, close }) {
  const { setting } = bucket.redundancy;
  const code = setting.includes("+") ? setting.split("+").map(Number) : null;
  const [kind, setKind] = useState(code ? "parity" : setting);
  const [[data, parity], setCode] = useState(code ?? [4, 2]);
  const [convert, setConvert] = useState(false);
  function save() {
    const body = { setting: kind === "parity" ? `${data}+${parity}` : kind, convert };
    return api(`buckets/${bucket.name}/redundancy`, { method: "PUT", body });
  }
  return html`<${FormDialog} title="Redundancy" save=${save} close=${close}>
    <${Choice} label="Store new objects with" name="kind" value=${kind} onValue=${setKind} options=${[
      ["default", "The cluster's default", "Follows the configuration of the nodes."],
      ["off", "Replicas", "Whole copies. Best for small objects, and quickest to repair."],
      ["parity", "Parity", "Erasure coding. Large objects take less space."],
    ]} />
    ${kind === "parity" && html`
      <div class="fields">
        <${Field} label="Data blocks" name="data" options=${numbers(2, 8)} value=${data}
          onValue=${(value) => setCode([Number(value), parity])} />
        <${Field} label="Parity blocks" name="parity" options=${numbers(1, 3)} value=${parity}
          onValue=${(value) => setCode([data, Number(value)])} />
      </div>
      <p class="help" role="status">${describeCode(data, parity)}</p>`}
    <${Field} label="Convert the existing objects too" name="convert" type="checkbox" value=${convert}
      onValue=${setConvert} help="The nodes do this in the background." />
  <//>`;
}

const redundancy = (bucket) => ({
  value: html`<${Redundancy} ...${bucket.redundancy} />`,
  help: `How new objects are stored${bucket.redundancy.setting === "default" ? ": the cluster's default" : ""}.${
    bucket.redundancy.parity ? "" : " With too few disks or nodes, there are fewer replicas."}`,
  actions: [["Edit", () => openDialog(RedundancyForm, { bucket })]],
});

function EncryptionForm({ bucket, close }) {
  const [algorithm, setAlgorithm] = useState(bucket.encryption.algorithm);
  const [key, setKey] = useState(bucket.encryption.key ?? "");
  const question = algorithm === "off" ? { title: `Stop encrypting ${bucket.name}?`, action: "Turn off" }
    : { title: `Encrypt new objects in ${bucket.name}?`, action: "Turn on" };
  const save = () => change(put(bucket, "encryption", algorithm === "aws:kms" ? { algorithm, key } : { algorithm }),
    question);
  return html`<${FormDialog} title="Encryption" save=${save} close=${close}>
    <${Choice} label="Encrypt new objects with" name="algorithm" value=${algorithm} onValue=${setAlgorithm} options=${[
      ["off", "Nothing", "An object is encrypted only if the client asks for it."],
      ["AES256", "The default master key", "SSE-S3. The key is created when it is first used."],
      ["aws:kms", "A named master key", "SSE-KMS."],
    ]} />
    ${algorithm === "aws:kms" && html`<${Field} label="Master key" name="key" required value=${key} onValue=${setKey}
      help="p2pfs-cli s3 kms new NAME creates one." />`}
  <//>`;
}

function encryption(bucket) {
  const { algorithm, key } = bucket.encryption;
  return {
    value: { off: "Off", AES256: "SSE-S3", "aws:kms": `SSE-KMS with the key ${key}` }[algorithm],
    help: algorithm === "off" ? "An object is encrypted only if the client asks for it."
      : "New objects are encrypted before they reach the disks.",
    actions: [["Edit", () => openDialog(EncryptionForm, { bucket })]],
  };
}

function website({ website: site, is_public: isPublic }) {
  if (!site) return { value: "Off", help: "aws s3 website makes a bucket a static website.", actions: [] };
  const parts = site.redirect_to ? [`Redirects to ${site.redirect_to}`] : [
    `Index ${site.index_document}`, site.error_document && `error page ${site.error_document}`,
    site.routing_rules && many(site.routing_rules, "redirect rule"),
  ];
  const reach = isPublic || site.redirect_to ? "" : " The bucket is private: visitors get only public objects.";
  const help = `Served by nodes with [s3] website_listen.${reach}`;
  return { value: parts.filter(Boolean).join(", "), help, actions: [] };
}

// Each gives { value, help, actions: [label, run] }. `run` resolves with nothing if the user declines.
const SETTINGS = [
  ["access", "Access", access], ["versioning", "Versioning", versioning], ["lock", "Object lock", lock],
  ["quota", "Quota", quota], ["redundancy", "Redundancy", redundancy], ["encryption", "Encryption", encryption],
  ["cors", "CORS", cors], ["website", "Website", website],
].filter(([id]) => !isLimited || !["quota", "redundancy"].includes(id));

function Setting({ id, title, value, help, actions, onChange }) {
  async function perform(run) {
    if (await run().catch(toastError)) toast(`${title}: saved.`);
    onChange();
  }
  return html`<div id=${id}>
    <dt>${title}</dt>
    <dd><p class="value">${value}</p><p class="help">${help}</p></dd>
    ${may("administer") && html`<dd class="buttons">${actions.map(([label, run]) => html`
      <${Button} aria-label="${label}: ${title}" onClick=${() => perform(run)}>${label}<//>`)}</dd>`}
  </div>`;
}

export const Settings = ({ bucket, onChange }) => html`<section class="card flush" aria-label="Settings">
  <dl class="settings">${SETTINGS.map(([id, title, describe]) => html`
    <${Setting} id=${id} title=${title} ...${describe(bucket)} onChange=${onChange} />`)}</dl>
</section>`;
