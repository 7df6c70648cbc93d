// Formats numbers and times for display.

/** Three significant digits for small numbers, no decimals for large ones. */
export function number(value) {
  if (value === null || value === undefined) return "-";
  const digits = value === 0 || Number.isInteger(value) || value >= 100 ? 0 : value >= 10 ? 1 : 2;
  return value.toLocaleString("en", { minimumFractionDigits: digits, maximumFractionDigits: digits });
}

export function size(bytes) {
  if (!bytes) return "-";
  const power = Math.min(4, Math.floor(Math.log2(bytes) / 10));
  return `${number(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function ms(value) {
  return value === null || value === undefined ? "-" : `${number(value)} ms`;
}

export function percent(share) {
  return share === null || share === undefined ? "-" : `${Math.round(share * 100)} %`;
}

/** A time of day in the browser's time zone. */
export function time(seconds) {
  return new Date(seconds * 1000).toLocaleTimeString("en-GB");
}

/** A short duration. */
export function span(seconds) {
  if (seconds === null || seconds === undefined) return "-";
  if (seconds < 120) return `${number(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}
