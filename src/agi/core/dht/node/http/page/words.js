// Formats numbers and times for display. A missing value is unknown, which is not the same as 0.

export const UNKNOWN = "unknown";

/** Three significant digits for small numbers, no decimals for large ones. */
export function number(value) {
  if (value === null || value === undefined) return UNKNOWN;
  const digits = value === 0 || Number.isInteger(value) || value >= 100 ? 0 : value >= 10 ? 1 : 2;
  return value.toLocaleString("en", { minimumFractionDigits: digits, maximumFractionDigits: digits });
}

/** A count with a noun that has a regular plural. */
export function counted(count, noun) {
  return `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
}

export function size(bytes) {
  if (!bytes) return bytes === 0 ? "0 B" : UNKNOWN;
  const power = Math.min(4, Math.floor(Math.log2(bytes) / 10));
  return `${number(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function ms(value) {
  return value === null || value === undefined ? UNKNOWN : `${number(value)} ms`;
}

export function percent(share) {
  return share === null || share === undefined ? UNKNOWN : `${Math.round(share * 100)} %`;
}

/** A time of day in the browser's time zone. */
export function time(seconds) {
  return new Date(seconds * 1000).toLocaleTimeString("en-GB");
}

/** A time of day, with its date unless that is today. */
export function moment(ms) {
  const date = new Date(ms);
  return date.toDateString() === new Date().toDateString() ? time(ms / 1000) : date.toLocaleString("en-GB");
}

/** A list of nodes, shortened if it is long. */
export function nodes(names) {
  return names.length > 5 ? `${names.slice(0, 4).join(", ")} and ${names.length - 4} other nodes` : names.join(", ");
}

/** Indents JSON, or returns null for other text. Only whitespace changes, because parsing would round numbers. */
export function indented(text) {
  try { JSON.parse(text); } catch { return null; }
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, 40))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\[\s*\]|\{\s*\}|\s+|[[\]{},:]/g, (token) => {
    if (token === "[" || token === "{") { depth++; return token + line(); }
    if (token === "]" || token === "}") { depth--; return line() + token; }
    return token === "," ? token + line() : token === ":" ? ": " : token.trim();
  });
}

/** A hex dump of `width` bytes per line, with each line's offset and its printable characters. */
export function dumped(hex, width) {
  return (hex.match(new RegExp(`.{1,${2 * width}}`, "g")) ?? []).map((line, place) => {
    const bytes = line.match(/../g), text = String.fromCharCode(...bytes.map((byte) => parseInt(byte, 16)));
    return `${(place * width).toString(16).padStart(4, "0")}  ${bytes.join(" ").padEnd(3 * width - 1)}  ${text.replace(/[^ -~]/g, ".")}`;
  }).join("\n");
}

/** A short duration. */
export function span(seconds) {
  if (seconds === null || seconds === undefined) return UNKNOWN;
  if (seconds < 120) return `${number(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}
