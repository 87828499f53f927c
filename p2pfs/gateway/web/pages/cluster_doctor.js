// What `p2pfs-cli doctor` finds, and how to fix it.

import { Badge, Button, ErrorNote } from "./components.js";
import { html, useState } from "./lib.js";
import { many } from "./text.js";

// Doctor puts commands between backticks.
const withCode = (text) =>
  text.split(/`([^`]+)`/).map((part, place) => (place % 2 ? html`<code>${part}</code>` : part));

const Finding = ({ finding }) => html`<li>
  <${Badge} tone=${finding.is_wrong ? "bad" : ""}>${finding.is_wrong ? "Fault" : "Note"}<//>
  <p>${finding.node && html`<b><bdi>${finding.node}</bdi>: </b>`}${withCode(finding.what)}</p>
  ${finding.do && html`<p class="help">${withCode(finding.do)}</p>`}
</li>`;

const faultsFirst = (findings) => [...findings].sort((one, other) => other.is_wrong - one.is_wrong);

function summary({ findings }) {
  const faults = findings.filter((finding) => finding.is_wrong).length;
  return faults ? many(faults, "fault") : "No faults in clocks, disks, limits, connectivity, versions or settings";
}

export function Doctor({ report: { data, error, reload } }) {
  const [isChecking, setChecking] = useState(false);
  const isBusy = isChecking || !(data || error);
  async function check() {
    setChecking(true);
    await reload();
    setChecking(false);
  }
  return html`<section class="card" id="doctor" aria-labelledby="doctor-title">
    <div class="card-head">
      <div>
        <h2 id="doctor-title">Doctor</h2>
        <p class="help" role="status">${isBusy ? "Asking all nodes …" : !error && summary(data)}</p>
      </div>
      <${Button} kind="small" aria-disabled=${isBusy} onClick=${() => isBusy || check()}>Check again<//>
    </div>
    <${ErrorNote} error=${error} />
    ${data?.findings.length > 0 && html`
      <ul>${faultsFirst(data.findings).map((finding) => html`<${Finding} finding=${finding} />`)}</ul>`}
  </section>`;
}
