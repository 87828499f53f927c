// A tar as a Blob: the browser reads the files in it only while it sends them, so a folder may be larger than memory.

const BLOCK = 512;
const MAX_OCTAL = 8 ** 11 - 1;
const encoder = new TextEncoder();

function header(name, size, kind) {
  const block = new Uint8Array(BLOCK);
  const put = (text, at) => block.set(encoder.encode(text), at);
  const octal = (number, digits) => number.toString(8).padStart(digits, "0");
  put(name, 0);
  put(kind === "5" ? "0000755" : "0000644", 100);
  put("0000000", 108);
  put("0000000", 116);
  put(octal(Math.min(size, MAX_OCTAL), 11), 124);
  put(octal(0, 11), 136);
  put("        ", 148);
  put(kind, 156);
  put("ustar\u000000", 257);
  put(`${octal(block.reduce((sum, byte) => sum + byte, 0), 6)}\u0000 `, 148);
  return block;
}

const padding = (size) => new Uint8Array((BLOCK - (size % BLOCK)) % BLOCK);

// `LENGTH key=value\n`, where the length counts its own digits (POSIX.1-2001, pax).
function record(key, value) {
  const rest = encoder.encode(` ${key}=${value}\n`).length;
  let length = rest + 1;
  while (length !== rest + String(length).length) length = rest + String(length).length;
  return `${length} ${key}=${value}\n`;
}

function* parts(path, file) {
  const size = file ? file.size : 0;
  // Any name and size is told in records; the header has what older formats could say.
  const records = encoder.encode(record("path", path) + record("size", size));
  yield header("pax", records.length, "x");
  yield records;
  yield padding(records.length);
  yield header("entry", size, file ? "0" : "5");
  if (file) {
    yield file;
    yield padding(size);
  }
}

// What is in one folder has to stand together.
function compare([one], [other]) {
  const [left, right] = [one.split("/"), other.split("/")];
  const place = left.findIndex((word, number) => word !== right[number]);
  if (place < 0) return left.length - right.length;
  return right[place] === undefined || left[place] > right[place] ? 1 : -1;
}

export function tarOf(entries) {
  const pieces = [...entries].sort(compare).flatMap(([path, file]) => [...parts(path, file)]);
  return new Blob([...pieces, new Uint8Array(2 * BLOCK)], { type: "application/x-tar" });
}
