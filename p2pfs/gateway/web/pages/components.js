// The parts that all pages are made of.

import { unsavedWork } from "./api.js";
import { Icon } from "./icons.js";
import { createContext, createStore, html, useContext, useEffect, useId, useLayoutEffect, useRef, useState } from "./lib.js";
import { ago, sentence } from "./text.js";

const TOAST_MS = 8000;
const COPIED_MS = 2000;

export const PageHeader = ({ title, help, children }) => html`<header class="page-header">
  <div><h1>${title}</h1>${help && html`<p class="quiet">${help}</p>`}</div>
  <div class="buttons">${children}</div>
</header>`;

// kind: "primary", "danger", "link", or none for a secondary button. With `href`, it is a link.
export const Button = ({ kind = "", icon, children, ...rest }) => html`
  <${rest.href ? "a" : "button"} type=${rest.href ? null : "button"} class="button ${kind}" ...${rest}>
    ${icon && html`<${Icon} name=${icon} />`}${children}
  <//>`;

// `of` names the row, for screen readers.
export const IconButton = ({ icon, label, of, ...rest }) => html`
  <${rest.href ? "a" : "button"} type=${rest.href ? null : "button"} class="icon-button" title=${label}
    aria-label=${of ? `${label}: ${of}` : label} ...${rest}><${Icon} name=${icon} /><//>`;

// tone: "good", "warn", "bad", or none
export const Badge = ({ tone = "", children }) => html`<span class="badge ${tone}">${children}</span>`;

export function Time({ at }) {
  if (at == null) return "–";
  const date = new Date(1000 * at);
  return html`<time datetime=${date.toISOString()} title=${date.toLocaleString()}>${ago(at)}</time>`;
}

// Each browser draws <meter> in its own way. `share` is from 0 to 1.
export const Meter = ({ share, label }) => html`
  <span class=${share > 0.9 ? "meter high" : "meter"} role="meter" aria-label=${label} aria-valuemin="0" aria-valuemax="100"
    aria-valuenow=${Math.round(100 * Math.min(1, share))}><i style=${{ width: `${100 * Math.min(1, share)}%` }} /></span>`;

// rows: [label, value]; those without a value are left out.
export const Facts = ({ rows }) => html`<dl class="facts">
  ${rows.filter((row) => row?.[1] || row?.[1] === 0).map(([label, value]) => html`<div><dt>${label}</dt><dd>${value}</dd></div>`)}
</dl>`;

export const ErrorNote = ({ error, retry }) => error && html`<p class="error" role="alert">
  <${Icon} name="warning" /><span>${sentence(error.message)}</span>
  ${retry && html`<${Button} kind="link" onClick=${retry}>Try again<//>`}
</p>`;

export const Loading = () => html`<p class="loading" role="status">Loading …</p>`;

// Shows the result of useApi or useLoad: its error, and `children(data)` once there is data.
export const Loaded = ({ from: { data, error, reload }, children }) => html`
  <${ErrorNote} error=${error} retry=${reload} />${data !== undefined ? children(data) : !error && html`<${Loading} />`}`;

export const Empty = ({ icon, title, children }) => html`<div class="empty">
  ${icon && html`<${Icon} name=${icon} />`}<h2>${title}</h2>${children}
</div>`;

// columns: { title, cell(row), class, header, isRowHeader }. Classes: "number", "actions", "wide" (not on a phone).
export function Table({ label, columns, rows, rowKey, rowProps, empty }) {
  if (!rows.length && empty) return empty;
  const named = columns.find((column) => column.isRowHeader) ?? columns[0];
  return html`<table aria-label=${label}>
    <thead><tr>${columns.map((column) => html`<th scope="col" class=${column.class} aria-sort=${column.sort}>
      ${column.header ?? (column.class === "actions" ? html`<span class="unseen">${column.title}</span>` : column.title)}
    </th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${rowKey(row)} ...${rowProps?.(row)}>${columns.map((column) => (column === named
      ? html`<th scope="row" class=${column.class}>${column.cell(row)}</th>`
      : html`<td class=${column.class} data-label=${column.title}>${column.cell(row)}</td>`))}</tr>`)}</tbody>
  </table>`;
}

// An <input>, a checkbox, a <textarea> of `rows`, or a <select> of `options`: [value, text]. `onValue` gets each new value.
export function Field({ label, help, options, value, onValue, ...rest }) {
  const id = useId();
  const isBox = rest.type === "checkbox";
  const common = {
    id, "aria-describedby": help && `${id}-help`, [isBox ? "checked" : "value"]: value, ...rest,
    [isBox || options ? "onChange" : "onInput"]: ({ target }) => onValue?.(isBox ? target.checked : target.value),
  };
  return html`<div class=${isBox ? "field box" : "field"}>
    <label for=${id}>${label}</label>
    ${options ? html`<select ...${common}>${options.map(([key, text]) => html`<option value=${key}>${text}</option>`)}</select>`
      : html`<${rest.rows ? "textarea" : "input"} autocomplete="off" autocapitalize="off" spellcheck=${false} ...${common} />`}
    ${help && html`<p id="${id}-help" class="help">${help}</p>`}
  </div>`;
}

// A form tells its dialog with this function whether it is at work.
export const OnBusy = createContext(null);

// Awaits `onSubmit(task)`, and shows what it throws. A request cannot be taken back, so Cancel is off meanwhile.
// Work in several requests calls `task.report(text)` between them. That offers Stop, which aborts `task.signal`.
// The page then stays until the user has seen how it ended, since half of it is done.
export function Form({ onSubmit, submit, kind = "primary", disabled, onCancel, children }) {
  const [{ stop, progress, error }, setState] = useState({});
  const isHalfDone = Boolean(progress || error?.isHalfDone);
  const isBusy = Boolean(stop);
  const onBusy = useContext(OnBusy);
  useLayoutEffect(() => onBusy?.(isBusy), [isBusy]);
  useLayoutEffect(() => {
    const has = () => isHalfDone;
    unsavedWork.add(has);
    return () => unsavedWork.delete(has);
  }, [isHalfDone]);
  async function send(event) {
    event.preventDefault();
    if (isBusy) return;
    const control = new AbortController();
    setState({ stop: control });
    try {
      await onSubmit({ signal: control.signal, report: (text) => setState({ stop: control, progress: text }) });
      setState({});
    } catch (failure) {
      setState({ error: failure });
    }
  }
  function onStop() {
    stop.abort();
    setState({ stop, progress: "Stopping …" });
  }
  return html`<form class="form" onSubmit=${send} aria-busy=${isBusy}>
    ${children}
    ${progress && html`<p class="help" role="status">${progress}</p>`}
    <${ErrorNote} error=${error} />
    <div class="buttons">
      ${progress ? html`<${Button} disabled=${stop.signal.aborted} onClick=${onStop}>Stop<//>`
        : onCancel && html`<${Button} disabled=${isBusy} onClick=${onCancel}>Cancel<//>`}
      <${Button} type="submit" kind=${kind} disabled=${disabled} aria-disabled=${isBusy}>${submit}<//>
    </div>
  </form>`;
}

// Browsers offer the clipboard only over HTTPS and loopback; elsewhere, a selection is copied.
async function copy(text, button) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    const field = Object.assign(document.createElement("textarea"), { value: text, className: "unseen" });
    button.after(field);
    field.select();
    document.execCommand("copy");
    field.remove();
    button.focus();
  }
}

export function CopyButton({ text, of }) {
  const [isCopied, setCopied] = useState(false);
  async function onClick({ currentTarget }) {
    await copy(text, currentTarget);
    setCopied(true);
    setTimeout(() => setCopied(false), COPIED_MS);
  }
  return html`<${Button} icon=${isCopied ? "check" : "copy"} onClick=${onClick}>
    <span aria-live="polite">${isCopied ? "Copied" : "Copy"}</span>${of && html`<span class="unseen"> ${of}</span>`}
  <//>`;
}

// One line or several, with a button that copies them.
export const Copyable = ({ label, text, help }) => html`<div class="copyable">
  <b>${label}</b>
  ${text.includes("\n") ? html`<pre tabindex="0" role="group" aria-label=${label}>${text}</pre>`
    : html`<input readonly value=${text} aria-label=${label} onFocus=${(event) => event.target.select()} />`}
  <${CopyButton} text=${text} of=${label} />
  ${help && html`<p class="help">${help}</p>`}
</div>`;

const toasts = createStore([]);

// A short message about what has just happened. action: { label, run }
export function toast(text, { action, isError = false } = {}) {
  const entry = { text, action, isError, close: () => toasts.set(toasts.get().filter((other) => other !== entry)) };
  toasts.set([...toasts.get().slice(-2), entry]);
  if (!isError) setTimeout(entry.close, TOAST_MS);
}

export const toastError = (error) => toast(sentence(error.message), { isError: true });

export const Toasts = () => html`<div class="toasts" role="status">${toasts.use().map((entry) => html`
  <p key=${entry} class=${entry.isError ? "toast failed" : "toast"}>
    <span>${entry.text}</span>
    ${entry.action && html`
      <${Button} kind="link" onClick=${() => { entry.close(); entry.action.run(); }}>${entry.action.label}<//>`}
    <${IconButton} icon="close" label="Dismiss" onClick=${entry.close} />
  </p>`)}</div>`;

// Calls `onValue` once typing pauses. The key / moves the focus here.
export function SearchBox({ label, value, onValue }) {
  const input = useRef(null);
  const timer = useRef(0);
  const sent = useRef(null);
  // What it has sent comes back as `value`, when the user may have typed on.
  useLayoutEffect(() => {
    if (value !== sent.current) input.current.value = value;
    sent.current = null;
  }, [value]);
  useEffect(() => {
    function onKey(event) {
      const isTyping = event.target.closest("input:not([type=checkbox]), textarea, select, dialog");
      if (event.key !== "/" || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
      event.preventDefault();
      input.current.focus();
    }
    addEventListener("keydown", onKey);
    return () => { removeEventListener("keydown", onKey); clearTimeout(timer.current); };
  }, []);
  function onInput() {
    clearTimeout(timer.current);
    timer.current = setTimeout(() => {
      sent.current = input.current.value.trim();
      onValue(sent.current);
    }, 200);
  }
  return html`<label class="search"><${Icon} name="search" />
    <input ref=${input} id="search" type="search" placeholder=${label} aria-label=${label} autocomplete="off"
      spellcheck=${false} aria-keyshortcuts="/" onInput=${onInput} />
  </label>`;
}
