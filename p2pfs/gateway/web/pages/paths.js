// The paths of the Files API: "" is the top, a folder ends in "/", and "s3://" and "ipfs://" are roots.

import { apiUrl, withQuery } from "./api.js";

const MEDIA = {
  image: /^image\/(png|jpeg|gif|webp|avif|bmp|svg\+xml|x-icon|vnd\.microsoft\.icon)\b/,
  video: /^video\//, audio: /^audio\//, pdf: /^application\/pdf\b/, text: /^text\/|json|xml\b|javascript|yaml/,
};
// S3 clients often store everything as application/octet-stream.
const EXTENSIONS = {
  image: /\.(png|jpe?g|gif|webp|avif|bmp|ico)$/i, video: /\.(mp4|m4v|webm|mov|mkv|ogv)$/i,
  audio: /\.(mp3|m4a|aac|wav|flac|ogg|oga|opus)$/i, text: /\.(txt|md|log|csv|json|ya?ml|toml|ini)$/i,
};

const firstMatch = (patterns, text) => Object.keys(patterns).find((kind) => patterns[kind].test(text));

export const mediaOf = (row) => firstMatch(MEDIA, row.content_type ?? "") ?? firstMatch(EXTENSIONS, row.path);

export function iconOf(row) {
  if (row.type === "folder") return row.kind === "bucket" ? "bucket" : "folder";
  if (row.encrypted) return "lock";
  const media = mediaOf(row) ?? "file";
  return media === "pdf" ? "text" : media;
}

export const asFolder = (path) => path.replace(/[^/]$/, "$&/");

export const bucketOf = (path) => /^s3:\/\/([^/]+)/.exec(path)?.[1];

// The folders that lead to a path, and the path itself: [{ name, path }]
export function ancestors(path) {
  let before = /^(s3|ipfs):\/\//.exec(path)?.[0] ?? "";
  // A file whose name ends in "/" has a NUL after it.
  return (path.slice(before.length).match(/[^/]*\/\0*|[^/]+$/g) ?? []).map((segment) => {
    before += segment;
    return { name: segment.replace(/[/\0]$/, "") || "/", path: before };
  });
}

export const nameOf = (path) => ancestors(path).at(-1)?.name ?? "Files";
export const parentOf = (path) => ancestors(path).at(-2)?.path ?? "";

// The page that shows a folder, or the preview of a file.
export const addressOf = (path) =>
  withQuery("/files", path.endsWith("/") ? { path } : { path: parentOf(path), file: path });

export const contentUrl = (row, query) => apiUrl("content", { path: row.path, version: row.version, ...query });

// An old version of a folder is known only by its CID.
export const folderOf = (row) => (row.version && row.cid ? `ipfs://${row.cid}/` : row.path);

export const downloadUrl = (row) =>
  (row.type === "folder" ? apiUrl("archive", { path: folderOf(row) }) : contentUrl(row, { download: true }));
