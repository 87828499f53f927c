// A bucket's lifecycle rules.

import { may } from "./api.js";
import { change, confirmChange, FormDialog } from "./changes.js";
import { Badge, Button, Field, IconButton, Table, toast } from "./components.js";
import { openDialog } from "./dialogs.js";
import { html, useState } from "./lib.js";
import { count, many } from "./text.js";

const NUMBERS = ["expire_days", "noncurrent_days", "noncurrent_kept", "abort_days"];
const SIZES = ["larger_than_bytes", "smaller_than_bytes"];

function Scope({ rule }) {
  const parts = [
    rule.prefix && html`<code><bdi>${rule.prefix}</bdi>…</code>`,
    ...rule.tags.map(({ key, value }) => html`tagged <code><bdi>${key}</bdi>=<bdi>${value}</bdi></code>`),
    rule.larger_than_bytes !== null && `larger than ${count(rule.larger_than_bytes)} bytes`,
    rule.smaller_than_bytes !== null && `smaller than ${count(rule.smaller_than_bytes)} bytes`,
  ].filter(Boolean);
  return parts.length ? parts.map((part, index) => html`${index > 0 && ", "}${part}`) : "all objects";
}

function Tags({ tags, onValue }) {
  const bind = (index, name) => ({
    name: `tag_${name}_${index}`, value: tags[index][name],
    onValue: (text) => onValue((now) => now.with(index, { ...now[index], [name]: text })),
  });
  return html`${tags.map((tag, index) => html`<div class="fields">
      <${Field} label="Only objects with the tag" required ...${bind(index, "key")} />
      <${Field} label="Whose value is" ...${bind(index, "value")} />
      <${IconButton} icon="remove" label="Remove the tag" of=${tag.key}
        onClick=${() => onValue((now) => now.toSpliced(index, 1))} />
    </div>`)}
    <p><${Button} icon="plus" onClick=${() => onValue((now) => [...now, { key: "", value: "" }])}>Filter by tag<//></p>`;
}

const effects = (rule) => [
  rule.expire_days && `objects after ${many(rule.expire_days, "day")}`,
  rule.expire_date && `objects from ${rule.expire_date} on`,
  (rule.noncurrent_days || rule.noncurrent_kept) && "older versions"
    + (rule.noncurrent_days ? ` after ${many(rule.noncurrent_days, "day")}` : "")
    + (rule.noncurrent_kept ? `, except the newest ${rule.noncurrent_kept}` : ""),
  rule.expire_markers && "delete markers without versions",
  rule.abort_days && `unfinished uploads after ${many(rule.abort_days, "day")}`,
].filter(Boolean).join("; ") || "nothing";

function unusedId(rules) {
  let number = 1;
  while (rules.some((rule) => rule.id === `rule-${number}`)) number++;
  return `rule-${number}`;
}

// With it, the node refuses to change a rule that is no longer as this page has shown it.
const revisionOf = (bucket, id) => bucket.revisions[`lifecycle/${id}`] ?? "none";

function RuleForm({ bucket, old, close }) {
  const [rule, setRule] = useState(old ?? { id: unusedId(bucket.lifecycle), prefix: "", is_enabled: true, tags: [] });
  const bind = (name) =>
    ({ name, value: rule[name] ?? "", onValue: (value) => setRule((now) => ({ ...now, [name]: value })) });
  const number = (name) => ({ ...bind(name), type: "number", min: 1, placeholder: "Never" });
  const bytes = (name, min) => ({ ...number(name), min, placeholder: "Any size" });
  function save() {
    if (!old && bucket.lifecycle.some(({ id }) => id === rule.id)) {
      throw new Error(`There is a rule named ${rule.id} already.`);
    }
    const body = { ...rule, expire_date: rule.expire_date || null };
    for (const name of NUMBERS) body[name] = rule[name] ? Number(rule[name]) : null;
    for (const name of SIZES) body[name] = (rule[name] ?? "") === "" ? null : Number(rule[name]);
    const request = { path: `buckets/${bucket.name}/lifecycle`, method: "POST", query: { revision: revisionOf(bucket, rule.id) }, body };
    return change(request, { title: `Let this rule delete from ${bucket.name}?`, action: "Save the rule" });
  }
  const hasVersions = bucket.versioning !== "off" || old?.noncurrent_days || old?.noncurrent_kept
    || old?.expire_markers;
  const title = old ? `Edit the rule ${old.id}` : "Add a lifecycle rule";
  return html`<${FormDialog} title=${title} size="wide" save=${save} close=${close}>
    <div class="fields">
      ${!old && html`<${Field} label="Name" required ...${bind("id")} />`}
      <${Field} label="Only names that begin with" placeholder="All objects" ...${bind("prefix")} />
    </div>
    <div class="fields">
      <${Field} label="Only objects larger than (bytes)" ...${bytes("larger_than_bytes", 0)} />
      <${Field} label="Only objects smaller than (bytes)" ...${bytes("smaller_than_bytes", 1)} />
    </div>
    <${Tags} tags=${rule.tags} onValue=${(update) => setRule((now) => ({ ...now, tags: update(now.tags) }))} />
    <div class="fields">
      <${Field} label="Delete objects after (days)" ...${number("expire_days")} />
      <${Field} label="Or from this date on" type="date" ...${bind("expire_date")} />
    </div>
    ${hasVersions && html`<div class="fields">
      <${Field} label="Delete older versions after (days)" ...${number("noncurrent_days")}
        placeholder=${rule.noncurrent_kept ? "At once" : "Never"} />
      <${Field} label="But keep the newest (versions)" ...${number("noncurrent_kept")} placeholder="None" />
    </div>`}
    <div class="fields">
      <${Field} label="Delete unfinished uploads after (days)" ...${number("abort_days")} placeholder="7 by default" />
    </div>
    ${hasVersions && html`<${Field} label="Remove delete markers that have no versions left" type="checkbox"
      ...${bind("expire_markers")} />`}
    <${Field} label="Enabled" type="checkbox" ...${bind("is_enabled")} />
  <//>`;
}

export function Lifecycle({ bucket, onChange }) {
  async function report(text, changing) {
    if (await changing) toast(text);
    onChange();
  }
  const edit = (old) => report("Saved the rule.", openDialog(RuleForm, { bucket, old }));
  const remove = ({ id }) => report("Removed the rule.", confirmChange(
    { path: `buckets/${bucket.name}/lifecycle`, method: "DELETE", query: { id, revision: revisionOf(bucket, id) } },
    { title: `Remove the rule ${id}?`, action: "Remove" },
  ));
  const columns = [
    { title: "Rule", cell: (rule) => html`<bdi>${rule.id}</bdi> ${!rule.is_enabled && html`<${Badge}>Disabled<//>`}` },
    { title: "Applies to", cell: (rule) => html`<${Scope} rule=${rule} />` },
    { title: "Deletes", cell: effects },
    may("administer") && { title: "Actions", class: "actions", cell: (rule) => html`
      <${IconButton} icon="edit" label="Edit" of=${rule.id} onClick=${() => edit(rule)} />
      <${IconButton} icon="remove" label="Remove" of=${rule.id} onClick=${() => remove(rule)} />` },
  ].filter(Boolean);
  return html`<section class="card flush" id="lifecycle" aria-labelledby="lifecycle-title">
    <div class="card-head">
      <div>
        <h2 id="lifecycle-title">Lifecycle</h2>
        <p class="help">${bucket.lifecycle.length ? "Days end at midnight UTC." : "No rules: nothing expires."}</p>
      </div>
      ${may("administer") && html`<${Button} icon="plus" onClick=${() => edit()}>Add rule<//>`}
    </div>
    ${bucket.lifecycle.length > 0 && html`
      <${Table} label="Lifecycle rules" columns=${columns} rows=${bucket.lifecycle} rowKey=${(rule) => rule.id} />`}
  </section>`;
}
