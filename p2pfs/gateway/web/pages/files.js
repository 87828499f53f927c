import { PageHeader } from "./components.js";
import { html } from "./lib.js";

export default () => html`<${PageHeader} title="files" />`;
