// What has happened on this node: failures, repairs, scrubs and alerts.

import { useApi } from "./api.js";
import { Button, Loaded } from "./components.js";
import { Icon } from "./icons.js";
import { html, useState } from "./lib.js";
import { dateTime, sentence } from "./text.js";
import { asSentence } from "./verdict.js";

const REFRESH_MS = 5000;
const FIRST_EVENTS = 6;

const Event = ({ at, kind, text, is_bad: isBad }) => html`<li>
  <time class="help">${dateTime(at)}</time>
  <b>${sentence(kind)}${isBad && html`<${Icon} name="warning" />`}</b>
  <span>${asSentence(text)}</span>
</li>`;

export function History({ status, peers }) {
  const history = useApi("activity", {}, { everyMs: REFRESH_MS });
  const [isWhole, setWhole] = useState(false);
  return html`<section class="card" id="history" aria-labelledby="history-title">
    <div class="card-head">
      <h2 id="history-title">History${peers.length > 1 && ` of ${status.node}`}</h2>
      ${history.data?.events.length > FIRST_EVENTS && html`
        <${Button} kind="link" onClick=${() => setWhole(!isWhole)}>${isWhole ? "Show less" : "Show all"}<//>`}
    </div>
    <${Loaded} from=${history}>${({ events }) => (events.length
      ? html`<ul>${events.slice(0, isWhole ? undefined : FIRST_EVENTS).map((one) => html`<${Event} ...${one} />`)}</ul>`
      : html`<p class="help">No failure, repair, scrub or alert so far</p>`)}<//>
  </section>`;
}
