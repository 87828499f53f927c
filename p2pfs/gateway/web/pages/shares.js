// Share links: the dialog that makes one, and the page that lists and revokes them.

import { api, useApi, withQuery } from "./api.js";
import { Button, Copyable, CopyButton, Empty, Field, Form, IconButton, Loaded, PageHeader, SearchBox, Table, Time, toast }
  from "./components.js";
import { confirmLoss, Dialog, openDialog } from "./dialogs.js";
import { Icon } from "./icons.js";
import { html, useState } from "./lib.js";
import { addressOf, iconOf, nameOf } from "./paths.js";
import { navigate } from "./router.js";
import { contains, count, dateTime } from "./text.js";

const DAY_S = 86400;
const LIFETIMES = [[3600, "1 hour"], [DAY_S, "1 day"], [7 * DAY_S, "7 days"], [30 * DAY_S, "30 days"], [365 * DAY_S, "1 year"]];
const MAX_ROWS = 200;
const REFRESH_MS = 15_000;

// The browser knows the console's address better than a node behind a proxy does.
const urlOf = (share) => (share.has_own_address ? share.url : location.origin + share.path);
const pathOf = (share) => (share.follows ? share.ref : `ipfs://${share.ref}`);
const isLoopback = (url) => /^(localhost|127\.[\d.]+|\[::1\])$/.test(new URL(url).hostname);

function NewShare({ path, close }) {
  const [lifetime, setLifetime] = useState(7 * DAY_S);
  const [share, setShare] = useState(null);
  const what = path.endsWith("/") ? "everything in this folder" : "this file";
  const ref = /^(s3|ipfs):\/\//.test(path) ? path.replace(/^ipfs:\/\//, "") : `p2pfs://${path}`;
  const body = { ref, expires_s: Number(lifetime) };
  const create = async () => setShare(await api("shares", { method: "POST", body }));
  const isShortened = share && share.expires - share.created < body.expires_s - 60;
  return html`<${Dialog} key=${Boolean(share)} title="Share ${nameOf(path)}" onClose=${close}>${share ? html`
    <${Copyable} label="Link" text=${urlOf(share)}
      help="It works until ${dateTime(share.expires)}${isShortened ? ", when your login ends" : ""}." />
    ${isLoopback(urlOf(share)) && html`<p class="advice below">This link works only on the node's machine. For others,
      set <code>[gateway] share_listen = 0.0.0.0:4883</code>, which serves nothing but links,
      and <code>share_url</code> to the address at which they reach it.</p>`}
    <div class="buttons">
      <${Button} href="/shares" onClick=${close}>All links<//><${Button} kind="primary" onClick=${close}>Done<//>
    </div>` : html`
    <${Form} submit="Create link" onSubmit=${create} onCancel=${close}>
      <p>Anyone with the link can read ${what} without a login${path.startsWith("ipfs://") ? "" : ", including later changes"}.${" "}
        You can revoke it at any time.</p>
      <${Field} label="Expires after" options=${LIFETIMES} value=${lifetime} onValue=${setLifetime} />
    <//>`}
  <//>`;
}

export const shareRow = ({ path }) => openDialog(NewShare, { path });

async function revoke(share, reload) {
  const done = await confirmLoss({
    title: `Revoke the link to ${nameOf(share.ref)}?`,
    action: "Revoke",
    run: (query) => api(`shares/${share.id}`, { method: "DELETE", query }),
    describe: () => html`<p>Everyone who has this link loses access to <b><bdi>${share.ref}</bdi></b>.</p>
      <p>The ${share.type} itself stays, and so do other links to it.</p>`,
  });
  if (done) toast("The link is revoked");
  reload();
}

export default function Shares({ query: { search = "" } }) {
  const shares = useApi("shares", {}, { everyMs: REFRESH_MS });
  const columns = [
    {
      title: "Shared",
      cell: (share) => html`<div class="file-name"><${Icon} name=${iconOf({ type: share.type, path: share.ref })} />
        <a href=${addressOf(pathOf(share))}><bdi title=${share.ref}>${share.ref}</bdi></a></div>`,
    },
    { title: "Created", class: "when wide", cell: (share) => html`<${Time} at=${share.created} />` },
    { title: "Expires", class: "when", cell: (share) => html`<${Time} at=${share.expires} />` },
    {
      title: "Actions", class: "actions",
      cell: (share) => html`<${CopyButton} text=${urlOf(share)} of="the link to ${share.ref}" />
        <${IconButton} icon="external" label="Open" of=${share.ref} href=${urlOf(share)} target="_blank" rel="noopener" />
        <${IconButton} icon="remove" label="Revoke" of=${share.ref} onClick=${() => revoke(share, shares.reload)} />`,
    },
  ];
  // A pasted link finds its own row.
  const matches = (share) => contains(share.ref, search) || search.includes(share.path);
  return html`
    <${PageHeader} title="Share links" help="Each link opens one file or folder without a login, until it expires." />
    <section id="shares" class="card flush" aria-label="Links"><${Loaded} from=${shares}>${(all) => {
      if (!all.length) {
        return html`<${Empty} icon="share" title="Nothing is shared">
          <p>Choose Share on any file, folder or bucket.</p><${Button} href="/files">Go to Files<//><//>`;
      }
      const rows = all.filter(matches);
      return html`
        <div class="toolbar"><${SearchBox} label="Search by name or link" value=${search}
          onValue=${(text) => navigate(withQuery("/shares", { search: text }), { replace: true })} /></div>
        <${Table} label="Share links" columns=${columns} rows=${rows.slice(0, MAX_ROWS)} rowKey=${(share) => share.id}
          empty=${html`<${Empty} icon="search" title="No results for “${search}”" />`} />
        ${rows.length > MAX_ROWS && html`<footer class="pager">The newest ${MAX_ROWS} of ${count(rows.length)}. Search for the others.</footer>`}`;
    }}<//></section>`;
}
