// The frame around every page: the navigation, the verdict, and the page that the address names.

import { errorOf, hasPins, isLimited, isLoggedIn, loginUrl, may, role, useLoad, user } from "./api.js";
import { Empty, ErrorNote, Loaded, toast, Toasts } from "./components.js";
import { closeDialogs, Dialogs } from "./dialogs.js";
import { Icon } from "./icons.js";
import { html, render, useEffect, useErrorBoundary, useRef } from "./lib.js";
import { listen, live } from "./live.js";
import { followLinks, PAGES, route } from "./router.js";
import { Uploads } from "./uploads.js";
import { useVerdict, VerdictBadge, VerdictNotice } from "./verdict.js";

const ICONS = { overview: "gauge", files: "folder", shares: "share", buckets: "bucket", keys: "key", cluster: "cluster" };
const isAllowed = (page) => may(PAGES[page].right ?? "read");

async function logOut() {
  const answer = await fetch("/logout", { method: "POST", redirect: "manual" }).catch(() => null);
  if (answer?.ok || answer?.type === "opaqueredirect") return location.assign("/");
  const { message } = errorOf(answer?.status ?? 0, (await answer?.text()) ?? "");
  return toast(`You are still logged in: ${message}.`, { isError: true, action: { label: "Try again", run: logOut } });
}

function Navigation({ page }) {
  return html`<header id="side">
    <a class="brand" href="/"><img src="/pages/icon.svg" alt="" width="28" height="28" />p2pfs</a>
    ${!isLimited && html`<${VerdictBadge} />`}
    <nav aria-label="Pages">${Object.entries(PAGES).filter(([name]) => isAllowed(name)).map(([name, { title, path }]) => html`
      <a href=${path ?? `/${name}`} aria-current=${name === page ? "page" : null}>
        <${Icon} name=${ICONS[name]} />${title}</a>`)}
    </nav>
    <div class="account">
      ${user && html`<p id="user" title="Logged in as ${user}"><${Icon} name="user" /><bdi>${user}</bdi></p>`}
      <a href="/api/v1/" title="API"><${Icon} name="code" /><span>API</span></a>
      ${isLoggedIn() ? html`<button id="logout" type="button" title="Log out" onClick=${logOut}>
          <${Icon} name="logout" /><span>Log out</span><small>${role}</small></button>`
        : html`<a href=${loginUrl()} title="Log in">
          <${Icon} name="lock" /><span>Log in</span></a>`}
    </div>
  </header>`;
}

function Title({ page }) {
  const { verdict } = useVerdict();
  const node = live.use().status?.node;
  const warning = { healthy: "", waiting: "", trouble: "no answer: " }[verdict] ?? `${verdict}: `;
  document.title = warning + [PAGES[page].title, node, "p2pfs"].filter(Boolean).join(" · ");
}

function Page({ page, rest, query }) {
  const module = useLoad(PAGES[page].load, []);
  const [crash] = useErrorBoundary((error) => console.error(error));
  if (crash) return html`<${ErrorNote} error=${crash} retry=${() => location.reload()} />`;
  return html`<${Loaded} from=${{ ...module, reload: () => location.reload() }}>
    ${(data) => html`<${data.default} rest=${rest} query=${query} />`}
  <//>`;
}

function Console() {
  const { page, rest, query } = route.use();
  const main = useRef(null);
  const shown = useRef(page);
  useEffect(() => {
    if (shown.current !== page) main.current.focus({ preventScroll: true });
    shown.current = page;
  }, [page]);
  return html`
    <a class="skip" href="#main">Skip to the content</a>
    <${Title} page=${page} />
    <${Navigation} page=${page} />
    <main id="main" ref=${main} tabindex="-1" data-page=${page}>
      ${page !== "overview" && !isLimited && html`<${VerdictNotice} />`}
      ${isAllowed(page) ? html`<${Page} key=${page} page=${page} rest=${rest} query=${query} />`
        : isLimited ? html`<${Empty} icon="lock" title="Your ${hasPins ? "token" : "access key"} does not include this page">
          <p>It opens the <a href="/files">files</a> in its ${hasPins ? "folders" : "buckets"}.</p><//>`
        : html`<${Empty} icon="lock" title="Your role does not include this page">
          <p>On the machine of the node, <code>p2pfs-cli web</code> prints a link that logs you in.</p><//>`}
    </main>
    <div class="corner"><${Uploads} /><${Toasts} /></div>
    <${Dialogs} />`;
}

followLinks();
addEventListener("popstate", closeDialogs);
listen();
render(html`<${Console} />`, document.getElementById("console"));
