// Numbers, sizes, durations and times as short texts. A missing value is a dash.

export const NONE = "–";

const whole = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const brief = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 3, notation: "compact" });
const timeOfDay = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dayOfYear = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

const orNone = (format) => (value) => (value === null || value === undefined ? NONE : format(value));

export const count = orNone((value) => whole.format(value));
export const rate = orNone((value) => (value < 10 ? String(+value.toFixed(1)) : brief.format(Math.round(value))));
export const percent = orNone((value) => `${(100 * value).toFixed(1)}%`);
export const plural = (number, noun, nouns = `${noun}s`) => `${count(number)} ${number === 1 ? noun : nouns}`;
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export const bytes = orNone((value) => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  const scaled = value / 1024 ** power;
  return `${scaled.toFixed(power && scaled < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

export const latency = orNone((seconds) => {
  const [scale, unit] = seconds < 0.000995 ? [1e6, "µs"] : seconds < 0.995 ? [1e3, "ms"] : [1, "s"];
  return `${+(seconds * scale).toPrecision(2)} ${unit}`;
});

export const duration = orNone((value) => {
  const seconds = Math.max(0, Math.floor(value));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86400)} d ${Math.floor((seconds % 86400) / 3600)} h`;
});

/** Format a Unix time in the browser's zone, with the date unless it is today. */
export const clock = orNone((at) => {
  const date = new Date(at * 1000);
  if (Number.isNaN(date.getTime())) return NONE;
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? timeOfDay.format(date) : `${dayOfYear.format(date)}, ${timeOfDay.format(date)}`;
});

export const relative = (at, now) => (at > now + 1 ? `in ${duration(at - now)}` : `${duration(now - at)} ago`);

/** Join names, each once. `total` is their number if `list` has only some of them. */
export function names(list, limit = 3, total = 0) {
  const distinct = [...new Set(list)];
  const shown = distinct.slice(0, limit);
  const rest = Math.max(total, distinct.length) - shown.length;
  return shown.join(", ") + (rest ? ` and ${count(rest)} more` : "");
}

/** Join the names of a list that the server may have cut. */
export const namesOf = ({ rows, count: total }) => names(rows, Infinity, total);

/** The start of a value that the server has formatted, as [text, whether it was cut]. */
export const preview = ([text, isCut]) => (isCut ? `${text}…` : text);
