// Modal dialogs, and the confirmation that says what an action will destroy.

import { useLoad } from "./api.js";
import { Field, Form, IconButton, Loaded, OnBusy, Toasts } from "./components.js";
import { createStore, html, useId, useLayoutEffect, useRef, useState } from "./lib.js";

// Open for as long as it is rendered. It cannot be closed while its form is at work. size: "wide", "full", or none
export function Dialog({ title, size = "", onClose, tools, children, ...rest }) {
  const element = useRef(null);
  const id = useId();
  const [isBusy, setBusy] = useState(false);
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog.showModal();
    (dialog.querySelector("[autofocus], .form input, .form select, .form textarea, .copyable button") ?? dialog).focus();
    return () => dialog.close(); // returns the focus to where it was
  }, []);
  function onCancel(event) {
    if (event.target !== element.current) return;
    event.preventDefault();
    if (!isBusy) onClose();
  }
  // A browser that lacks `closedby` closes a dialog at the second Escape, without asking.
  const stayOpen = ({ target }) => isBusy && target.isConnected && target.showModal();
  return html`<dialog ref=${element} class=${size} tabindex="-1" aria-labelledby=${id} closedby=${isBusy ? "none" : null}
    onCancel=${onCancel} onClose=${stayOpen} ...${rest}>
    <header><h2 id=${id}><bdi>${title}</bdi></h2>${tools}
      <${IconButton} icon="close" label="Close" disabled=${isBusy} onClick=${onClose} /></header>
    <${OnBusy.Provider} value=${setBusy}>${children}<//>
    <div class="corner"><${Toasts} /></div>
  </dialog>`;
}

const opened = createStore([]);

// Renders <Component ...props close />, and resolves with what it passes to `close`.
export function openDialog(Component, props = {}) {
  return new Promise((resolve) => {
    const entry = { Component, props };
    entry.close = (result) => {
      opened.set(opened.get().filter((other) => other !== entry));
      resolve(result instanceof Event ? undefined : result);
    };
    opened.set([...opened.get(), entry]);
  });
}

export function closeDialogs() {
  if (!document.querySelector("dialog [aria-busy=true]")) opened.get().forEach((entry) => entry.close());
}

export const Dialogs = () =>
  opened.use().map((entry) => html`<${entry.Component} key=${entry} ...${entry.props} close=${entry.close} />`);

function Confirmation({ title, action, kind = "danger", run, describe, typed, close }) {
  const loss = useLoad(() => run({ dry_run: true }), []);
  const [text, setText] = useState("");
  const word = loss.data !== undefined && (typeof typed === "function" ? typed(loss.data) : typed);
  return html`<${Dialog} title=${title} onClose=${close}>
    <${Form} submit=${action} kind=${kind} onCancel=${close} onSubmit=${async (task) => close((await run({}, task)) ?? true)}
      disabled=${loss.data === undefined || Boolean(word && text !== word)}>
      <${Loaded} from=${loss}>${(data) => html`<div class="loss" role="status">${describe(data)}</div>`}<//>
      ${word && html`<${Field} label=${html`Type <b>${word}</b> to confirm`} value=${text} onValue=${setText} />`}
    <//>
  <//>`;
}

// Shows `describe(await run({ dry_run: true }))`, and only then offers `run({}, task)`; see Form.
// Resolves with its answer, or with undefined if the user declines.
export const confirmLoss = (props) => openDialog(Confirmation, props);
