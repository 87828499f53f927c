// Line icons, each one path on a grid of 20 by 20.

import { html } from "./lib.js";

const SHEET = "M5 2.5h6.5l4 4v11H5zM11.5 2.5v4h4";
const FOLDER = "M2.5 5.5a1.5 1.5 0 0 1 1.5-1.5h3.5l2 2H16a1.5 1.5 0 0 1 1.5 1.5v7A1.5 1.5 0 0 1 16 16H4a1.5 1.5 0 0 1-1.5-1.5z";
const RING = "M17.5 10a7.5 7.5 0 1 1-15 0 7.5 7.5 0 0 1 15 0";
const LINK = "M8.5 11.5a3.5 3.5 0 0 0 5 0l2.5-2.5a3.5 3.5 0 0 0-5-5L10 5M11.5 8.5a3.5 3.5 0 0 0-5 0L4 11a3.5 3.5 0 0 0 5 5l1-1";
const PATHS = {
  folder: FOLDER,
  "new-folder": `${FOLDER}M10 9v4M8 11h4`,
  file: SHEET,
  text: `${SHEET}M7.5 10.5H13M7.5 13.5H13`,
  image: "M3 4h14v12H3zM3 14l4.5-4.5 3.5 3.5 2-2 4 4M13 7.5h.1",
  video: "M3 4h14v12H3zM8.5 7.5v5l4-2.5z",
  audio: "M8 14.5V5l8-1.5V13M8 14.5a2 2 0 1 1-4 0 2 2 0 0 1 4 0M16 13a2 2 0 1 1-4 0 2 2 0 0 1 4 0",
  bucket: "M2.5 8h15M4 8l1.5 9.5h9L16 8M5 8a5 5.5 0 0 1 10 0",
  settings: "M3 6h7M14 6h3M3 14h3M10 14h7M14 6a2 2 0 1 1-4 0 2 2 0 0 1 4 0M10 14a2 2 0 1 1-4 0 2 2 0 0 1 4 0",
  key: "M10 13a3.5 3.5 0 1 1-7 0 3.5 3.5 0 0 1 7 0M9 10.5 16 3.5M13.5 6l2.5 2.5",
  cluster: "M3 3.5h14v5.5H3zM3 11h14v5.5H3zM6 6.25h.1M6 13.75h.1",
  gauge: "M4.7 16a7.5 7.5 0 1 1 10.6 0M10 11l3.5-4",
  share: LINK,
  search: "M14 8.5a5.5 5.5 0 1 1-11 0 5.5 5.5 0 0 1 11 0M12.8 12.8 17 17",
  download: "M10 3v9.5M6 9l4 4 4-4M3.5 16.5h13",
  upload: "M10 13V3.5M6 7l4-4 4 4M3.5 16.5h13",
  remove: "M4 5.5h12M8 5.5V3.5h4v2M5.5 5.5l.7 11h7.6l.7-11",
  restore: "M3.5 4v4h4M3.8 8A6.5 6.5 0 1 1 4 12.5",
  info: `${RING}M10 9.5v4M10 6.5h.01`,
  clock: `${RING}M10 6v4l2.5 2`,
  warning: "M10 3l7.5 13.5h-15zM10 8.5v3.5M10 14.3h.01",
  lock: "M4.5 9h11v8h-11zM7 9V6a3 3 0 0 1 6 0v3",
  edit: "M3.5 16.5l.8-3.5L13.5 3.8l2.7 2.7L7 15.7z",
  copy: "M7 7h10v10H7zM13 7V3H3v10h4",
  check: "M4 10.5l4 4 8-9",
  plus: "M10 4v12M4 10h12",
  close: "M5 5l10 10M15 5 5 15",
  left: "M12 5l-5 5 5 5",
  right: "M8 5l5 5-5 5",
  external: "M8.5 4.5H4V16h11.5v-4.5M12 3h5v5M17 3l-7.5 7.5",
  code: "M7 6l-4 4 4 4M13 6l4 4-4 4",
  user: "M13 6.5a3 3 0 1 1-6 0 3 3 0 0 1 6 0M4 17c0-6 12-6 12 0",
  logout: "M8 3.5H4v13h4M13 6.5l3.5 3.5-3.5 3.5M16.5 10H8",
};

export const Icon = ({ name }) =>
  html`<svg class="icon" data-icon=${name} viewBox="0 0 20 20" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
