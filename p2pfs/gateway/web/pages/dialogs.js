// One dialog for what is asked about a file: where it is, how others get it, and whether it may go.

import { ago, ask, byId, count, make, many, meter, say, size } from "./text.js";

function open(title, ...body) {
  byId("dialog-title").textContent = title;
  byId("dialog-body").replaceChildren(...body);
  if (!byId("dialog").open) byId("dialog").showModal();
}

const trouble = (error) => make("p", { class: "trouble", role: "alert" }, error.message);

export async function explain(pin) {
  const title = pin.name || "Unnamed file";
  open(title, make("p", { class: "quiet", role: "status" }, "Asking every node …"));
  const body = byId("dialog-body").firstChild;
  const isStill = () => body.isConnected;
  try {
    const found = await ask(`/dashboard/explain?${new URLSearchParams({ ref: pin.coding && pin.name.startsWith("s3://") ? pin.name : pin.cid })}`);
    const versions = pin.versions > 1 ? await ask(`/api/v1/versions/${encodeURIComponent(pin.name)}`) : [];
    if (!isStill()) return;
    const isWeak = found.below_wanted || found.stripes?.degraded || found.stripes?.at_risk;
    const most = Math.max(found.blocks, ...Object.values(found.holders));
    open(title,
      make("p", { class: `advice ${found.lost ? "lost" : isWeak ? "below" : "whole"}` }, sentence(found.advice.replaceAll("`", ""))),
      make("dl", { class: "facts" },
        fact("Blocks", `${count(found.blocks)}, ${size(found.bytes)}`),
        found.policy ? fact("Policy", sentence(found.policy)) : null,
        found.stripes ? fact("Stripes", count(found.stripes.stripes)) : fact("Replicas", `at least ${found.fewest} of ${found.wanted}`),
        found.safety && found.safety !== found.advice ? fact("Safety", sentence(found.safety)) : null,
        found.stored_bytes ? fact("Space", `${size(found.stored_bytes)}, ${(found.stored_bytes / found.bytes).toFixed(2)} times`) : null,
        fact("CID", make("code", {}, pin.cid)),
        pin.sha256 ? fact("SHA-256", make("code", {}, pin.sha256)) : null),
      make("h3", {}, "On these nodes"),
      make("ul", { class: "holders" }, ...Object.entries(found.holders).map(([name, blocks]) => make("li", {},
        make("span", {}, name),
        meter(blocks / most, `Share of blocks on ${name}`),
        make("span", { class: "quiet" }, many(blocks, "block"))))),
      ...(versions.length ? [make("h3", {}, "Versions"), make("ol", { class: "versions" }, ...versions.map((one) =>
        make("li", {},
          make("a", { href: `/dashboard/download?${new URLSearchParams({ ref: one.cid, name: one.name })}`, download: true },
            ago(one.created)),
          ` ${size(one.size)}`,
          make("span", { class: "quiet" }, one.shared_bytes ? ` ${size(one.shared_bytes)} unchanged` : ""))))] : []));
  } catch (error) {
    if (isStill()) open(title, trouble(error));
  }
}

const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);
const fact = (name, value) => make("div", {}, make("dt", {}, name), make("dd", {}, value));

export function share(pin) {
  const last = pin.name.split("/").at(-1);
  const link = `${location.origin}/ipfs/${pin.cid}${last ? `?${new URLSearchParams({ filename: last })}` : ""}`;
  open(`Share ${pin.name || "a file"}`,
    copyable("Link", link, "Works for anyone with read access to this node."),
    copyable("Command", `p2pfs-cli get ${pin.cid}`, "On any machine of the cluster."),
    copyable("CID", pin.cid, "Permanently identifies exactly this content."));
  byId("dialog-body").querySelector("button").focus();
}

function copyable(label, text, help) {
  const field = make("input", { readonly: true, value: text, "aria-label": label, onfocus: () => field.select() });
  const button = make("button", { type: "button", class: "second", onclick: () => copy(field, button) }, "Copy");
  return make("div", { class: "copyable" }, make("b", {}, label), field, button, make("p", { class: "quiet" }, help));
}

async function copy(field, button) {
  try {
    await navigator.clipboard.writeText(field.value);
  } catch { // browsers give the clipboard to HTTPS and loopback only
    field.select();
    document.execCommand("copy");
  }
  button.textContent = "Copied";
  say("Copied");
  setTimeout(() => { button.textContent = "Copy"; }, 2000);
}

export function remove(pin, done) {
  const name = pin.name || pin.cid;
  const isObject = name.startsWith("s3://");
  const button = make("button", {
    type: "button", class: "danger",
    onclick: async () => {
      button.disabled = true;
      try {
        await ask(`/api/v1/files/${encodeURIComponent(name)}`, { method: "DELETE" });
        byId("dialog").close();
        say(`${name} is removed`);
        done();
      } catch (error) {
        open(`Remove ${name}?`, trouble(error));
      }
    },
  }, "Remove");
  open(`Remove ${name}?`,
    make("p", {}, isObject
      ? "S3 clients will no longer find it. It can be restored only if its bucket is versioned."
      : `${pin.versions > 1 ? `All ${pin.versions} versions will be removed` : "It will be removed from all nodes"}. `
        + "For a limited time, p2pfs-cli restore can undo this."),
    make("p", { class: "choices" }, button,
      make("button", { type: "button", class: "second", onclick: () => byId("dialog").close() }, "Keep it")));
}
