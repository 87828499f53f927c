// Changes to buckets, keys and nodes. The node says in a dry run what each one would destroy or expose.

import { api } from "./api.js";
import { Form } from "./components.js";
import { confirmLoss, Dialog } from "./dialogs.js";
import { html } from "./lib.js";

const sender = ({ path, method, query, body }) => (extra) => api(path, { method, body, query: { ...query, ...extra } });

// Always asks. Resolves with the answer, or undefined if the user declines.
export const confirmChange = (request, question) => confirmLoss({
  ...question,
  run: sender(request),
  describe: ({ lost }) => lost.map((text) => html`<p>${text}</p>`),
});

// Asks only if something would be lost.
export async function change(request, question) {
  const send = sender(request);
  return (await send({ dry_run: true })).lost.length ? confirmChange(request, question) : send({});
}

// A form that closes with the result of `save(task)`. It stays open if there is none: the user declined a confirmation.
export function FormDialog({ title, size, submit = "Save", save, disabled, close, children }) {
  async function onSubmit(task) {
    const result = await save(task);
    if (result) close(result);
  }
  return html`<${Dialog} title=${title} size=${size} onClose=${close}>
    <${Form} submit=${submit} onSubmit=${onSubmit} onCancel=${close} disabled=${disabled}>${children}<//>
  <//>`;
}

// Radio buttons. options: [value, title, help]
export const Choice = ({ label, name, options, value, onValue }) => html`<fieldset class="choice">
  <legend>${label}</legend>
  ${options.map(([key, title, help]) => html`<label>
    <input type="radio" name=${name} value=${key} checked=${key === value} onChange=${() => onValue(key)} />
    <b>${title}</b>${help && html`<span class="help">${help}</span>`}
  </label>`)}
</fieldset>`;
