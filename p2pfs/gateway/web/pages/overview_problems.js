// One list of what `status` and `doctor` find: each problem once, with its remedy.

import { useDoctor } from "./cluster_doctor.js";
import { Button, ErrorNote } from "./components.js";
import { Icon } from "./icons.js";
import { html, useState } from "./lib.js";
import { many, sentence } from "./text.js";
import { asSentence, withCode } from "./verdict.js";

const Problem = ({ nodes = [], what, do: remedy, is_absence: isAbsence, is_wrong: isWrong = true, details = [] }) => html`<li>
  <${Icon} name=${isWrong ? "warning" : "info"} />
  <div>
    ${what && html`<p>${nodes.length ? html`<bdi>${nodes.join(", ")}</bdi>: ${withCode(what)}` : withCode(asSentence(what))}</p>`}
    ${remedy && html`<p class=${what ? "help" : ""}>${withCode(sentence(remedy))}</p>`}
    ${details.map((text) => html`<p class="help">${withCode(asSentence(text))}</p>`)}
  </div>
  ${isAbsence && html`<${Button} kind="small" href="/cluster">Nodes and disks<//>`}
</li>`;

// The same finding on seven nodes is one problem.
function grouped(findings) {
  const groups = new Map();
  for (const { node, ...finding } of findings) {
    const key = JSON.stringify(finding);
    groups.set(key, { ...finding, nodes: [...(groups.get(key)?.nodes ?? []), node].filter(Boolean) });
  }
  return [...groups.values()];
}

// The first absence is the headline, so its row has only the remedy. The effects stand below the last one.
function withDetails(verdict, { issues, effects }) {
  const last = issues.findLastIndex((one) => one.is_absence);
  const rows = issues.map((one, place) => ({
    ...one, what: place === 0 && one.is_absence && verdict !== "healthy" ? "" : one.what,
    details: [one.detail, ...(place === last ? effects : [])].filter(Boolean),
  }));
  return last < 0 && effects.length ? [{ what: "Repair is under way", details: effects }, ...rows] : rows;
}

const list = (problems) => html`<ul class="problems">${problems.map((one) => html`<${Problem} ...${one} />`)}</ul>`;

export function Problems({ status, peers }) {
  const { data, error, reload } = useDoctor(status, peers);
  const [isChecking, setChecking] = useState(false);
  const isBusy = isChecking || (data === undefined && !error);
  async function check() {
    setChecking(true);
    await reload();
    setChecking(false);
  }
  const findings = grouped(data?.beyond_status ?? []);
  const problems = [...withDetails(status.verdict, status.digest), ...findings.filter((one) => one.is_wrong)];
  const notes = findings.filter((one) => !one.is_wrong);
  return html`<div id="problems">
    ${problems.length > 0 && list(problems)}
    <${ErrorNote} error=${error} />
    ${data !== null && html`<div class="checks">
      ${notes.length > 0 && !isBusy ? html`<details><summary>${many(notes.length, "suggestion")}</summary>${list(notes)}</details>`
        : html`<p class="help" role="status">${isBusy ? "Checking …" : !error && "Checked clocks, disks, network and settings"}</p>`}
      <${Button} kind="link" aria-disabled=${isBusy} onClick=${() => isBusy || check()}>Check again<//>
    </div>`}
  </div>`;
}
