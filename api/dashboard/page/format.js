// Formats numbers, times and message bodies for display.

import { compact, indented } from "./lossless_json.js";

const whole = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en-US", { notation: "compact", maximumFractionDigits: 1 });

export const count = (value) => (value === null || value === undefined ? "–" : whole.format(value));
export const compactCount = (value) => (value < 10000 ? whole.format(value) : short.format(value));

/** Return a number with its noun, such as `1 queue` or `1,961 queues`. */
export const pluralize = (value, singular, plural = `${singular}s`) => `${count(value)} ${value === 1 ? singular : plural}`;

export const rate = (value) => {
  if (!value) return "0/s";
  return `${value < 10 ? value.toFixed(1) : compactCount(value)}/s`;
};

export const bytes = (value) => {
  if (value === null || value === undefined) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let index = 0;
  while (value >= 1024 && index < units.length - 1) {
    value /= 1024;
    index += 1;
  }
  return `${value < 10 && index ? value.toFixed(1) : Math.round(value)} ${units[index]}`;
};

export const duration = (seconds) => {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 1) return seconds ? `${Math.round(seconds * 1000)} ms` : "0 s";
  for (const [unit, size] of [["d", 86400], ["h", 3600], ["min", 60]])
    if (seconds >= 2 * size) return `${Math.floor(seconds / size)} ${unit}`;
  return `${Math.floor(seconds)} s`;
};

/** Format how long a job waited or ran, more exactly than `duration`. */
export const elapsed = (milliseconds) => {
  if (milliseconds === null || milliseconds === undefined) return "–";
  if (milliseconds < 1000) return `${Math.round(milliseconds)} ms`;
  return milliseconds < 10000 ? `${(milliseconds / 1000).toFixed(1)} s` : duration(milliseconds / 1000);
};

export const age = (milliseconds) =>
  milliseconds === null || milliseconds === undefined ? "–" : duration(Math.max(0, Date.now() - milliseconds) / 1000);

const TWO_DIGITS = Object.fromEntries(["month", "day", "hour", "minute", "second"].map((part) => [part, "2-digit"]));

export const time = (milliseconds) => {
  if (milliseconds === null || milliseconds === undefined) return "–";
  return new Date(milliseconds).toLocaleString("sv-SE", { year: "numeric", ...TWO_DIGITS, timeZoneName: "short" });
};

const MONTHS = "January|February|March|April|May|June|July|August|September|October|November|December";
const UTC = new RegExp(`(?:(\\d+) (${MONTHS}) )?(\\d\\d:\\d\\d) UTC`, "g");

/** Convert the UTC times in a text from the cluster to the browser's time zone, like all other times on the page. */
export const inLocalTime = (text) =>
  text.replace(UTC, (_, day, month, minute) => {
    const now = new Date();
    const date = new Date(`${day ?? now.getUTCDate()} ${month ?? MONTHS.split("|")[now.getUTCMonth()]} ${now.getUTCFullYear()} ${minute} UTC`);
    const local = date.toLocaleTimeString("sv-SE", { hour: "2-digit", minute: "2-digit" });
    return day ? `${date.getDate()} ${MONTHS.split("|")[date.getMonth()]} ${local}` : local;
  });

/** Return the local time of day. */
export const clock = (milliseconds) => new Date(milliseconds).toLocaleTimeString("sv-SE");

/** Return a message's body if it is a JSON string, else null. */
export const bodyText = ({ body }) => (body.text.startsWith('"') ? JSON.parse(body.text) : null);

/** Return the bytes of a message's body. */
export const bodyBytes = (message) =>
  message.encoding === "base64"
    ? Uint8Array.from(atob(bodyText(message)), (character) => character.charCodeAt(0))
    : new TextEncoder().encode(bodyText(message) ?? indented(message.body));

export const hex = (data) => {
  const lines = [];
  for (let offset = 0; offset < Math.min(data.length, 65536); offset += 16) {
    const part = [...data.slice(offset, offset + 16)];
    const left = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ").padEnd(47);
    const right = part.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${left}  ${right}`);
  }
  return lines.join("\n");
};

/** Return the beginning of a message's body, on one line. */
export const bodyPreview = (message) => {
  const text = message.encoding === "base64" ? `${bodyBytes(message).length} bytes` : compact(message.body);
  return text.length > 160 ? `${text.slice(0, 160)}…` : text;
};
