// Parses durations, sizes and numbers with the syntax of the `raftq` command (`common/units.py`), and writes them in that syntax without rounding.
//
// A test compares both parsers. Ambiguous text is refused, not guessed: each parser throws an Error that says what to write.

const withFactor = (factor, ...names) => names.map((name) => [name, BigInt(factor)]);

/** Unit -> its length in milliseconds. Plurals are accepted too. `M` is missing on purpose: it means months to systemd. */
const MILLISECONDS = new Map([
  ...withFactor(1, "ms", "millisecond"),
  ...withFactor(1000, "s", "sec", "second"),
  ...withFactor(60_000, "m", "min", "minute"),
  ...withFactor(3_600_000, "h", "hr", "hour"),
  ...withFactor(86_400_000, "d", "day"),
  ...withFactor(604_800_000, "w", "week"),
]);
const BYTES = new Map([
  ...withFactor(1, "b", "byte"),
  ...[..."kmgt"].flatMap((letter, index) => [...withFactor(1000 ** (index + 1), `${letter}b`), ...withFactor(1024 ** (index + 1), `${letter}i`, `${letter}ib`)]),
]);

/** Amounts are integers with this many decimal places, so that `4.1MB` is a whole number of bytes. */
const PLACES = 30;
const ONE = 10n ** BigInt(PLACES);
const LIMIT = 10n ** 24n * ONE;

const PLAIN = /^\+?(?=\.?\d)(\d*)(?:\.(\d*))?(?:e([+-]?0*\d{1,3}))?$/i;
const PART = /(\d[\d_]*(?:\.\d+)?) *([A-Za-z]+) */g;
const PARTS = new RegExp(`^(?:${PART.source})+$`);
/** Matches a one-letter size unit, as in `16M`, which means a power of 1024. */
const SINGLE_LETTER_UNIT = /(?<![A-Za-z])[KMGT](?![A-Za-z])/gi;
/** Matches the end of a duration whose last number has no unit, as in `1h30`. */
const UNITLESS_TAIL = /(?<=\d)([hm]) ?[0-5]\d$/i;
/** Matches a number such as `1.000`: some countries use the point or comma between thousands, others before decimals. */
const THOUSANDS = /(?<![\d.,_])([1-9]\d{0,2})[.,](\d{3})(?![\d.,_e])/i;
const SEPARATED = /^(?:[1-9]\d{0,2}([ .,'’]\d{3})+(?!\d)|\d+,\d+)/;
const CLOCK = /^(\d+):(\d\d)$/;

/** Return the amount that a plain number has, or null. */
const plainAmount = (text) => {
  const found = PLAIN.exec(text.replaceAll("_", ""));
  if (!found) return null;

  const [, whole, decimals = "", exponent = "0"] = found;
  const shift = PLACES + Number(exponent) - decimals.length;
  return shift < 0 ? null : BigInt(whole + decimals) * 10n ** BigInt(shift);
};

const sumOfParts = (text, factors) => {
  if (!PARTS.test(text)) return null;

  let total = 0n;
  for (const [, digits, unit] of text.matchAll(PART)) {
    const name = unit === "M" ? unit : unit.toLowerCase();
    const factor = factors.get(name) ?? factors.get(name.replace(/s$/, ""));
    const amount = plainAmount(digits);
    if (factor === undefined || amount === null) return null;
    total += amount * factor;
  }
  return total;
};

/** Return the amount in the base unit of `factors`, or null. A number without a unit is multiplied by `plainFactor`. */
const amountOf = (text, factors = new Map(), plainFactor = 1n) => {
  const plain = plainAmount(text);
  const amount = plain === null ? sumOfParts(text, factors) : plain * plainFactor;
  return amount !== null && amount < LIMIT ? amount : null;
};

const refuseThousands = (text) => {
  const found = THOUSANDS.exec(text);
  if (!found) return;

  const [number, whole, digits] = found;
  const significant = digits.replace(/0+$/, "");
  const decimals = significant.length === 3 ? `${digits}0` : significant;
  throw new Error(`${text} is ambiguous. Write ${text.replace(number, whole + digits)} or ${text.replace(number, decimals ? `${whole}.${decimals}` : whole)}.`);
};

/** Return the text with normalized whitespace. With `hasDecimals`, a point is always the decimal point. */
const normalized = (value, hasDecimals) => {
  const text = value.trim().replace(/\s+/g, " ");
  if (!hasDecimals || text.includes(",")) refuseThousands(text);
  return text;
};

const invalid = (value, what, forms) => {
  const text = value.trim();
  return new Error(`“${text}” is not ${what}. Write ${SEPARATED.test(text) ? "a point before decimals and nothing between thousands, as 1.5 or 1000" : forms}.`);
};

const toInteger = (value, amount) => {
  const result = Number(amount / ONE);
  if (!Number.isSafeInteger(result)) throw new Error(`${value.trim()} is too large. Write a smaller number.`);
  return result;
};

/** Return the seconds in `30s`, `1h30m`, `1h30` or `7d`. A number without a unit is in `unit`, which is `seconds` or `minutes`. */
export const seconds = (value, unit = "seconds") => {
  const text = normalized(value, true);
  const clock = CLOCK.exec(text);
  if (clock) throw new Error(`${text} is ambiguous. Write ${clock[1]}h${clock[2]}m or ${clock[1]}m${clock[2]}s.`);

  const complete = text.replace(UNITLESS_TAIL, (tail, last) => tail + (last.toLowerCase() === "h" ? "m" : "s"));
  const amount = amountOf(complete, MILLISECONDS, MILLISECONDS.get(unit.slice(0, -1)));
  if (amount === null) throw invalid(value, "a duration", `30s, 5m, 12h or 7d, or a number of ${unit}`);
  return Number(`${amount}e-${PLACES + 3}`);
};

/** Return the bytes in `16MB` (16,000,000), `16MiB` or `16M` (16,777,216), or `1024`. */
export const size = (value) => {
  const text = normalized(value, /[A-Za-z]\s*$/.test(value));
  const amount = amountOf(text.replace(SINGLE_LETTER_UNIT, "$&i"), BYTES);
  if (amount === null || amount % ONE) throw invalid(value, "a size", "16MB, 16MiB or a whole number of bytes");
  return toInteger(value, amount);
};

/** Return the number in `2`, `1.5` or `1e3`. */
export const number = (value) => {
  const amount = amountOf(normalized(value, false));
  if (amount === null) throw invalid(value, "a number", "one such as 2 or 1.5");
  return Number(`${amount}e-${PLACES}`);
};

/** Return the whole number in `1000` or `1e3`. */
export const integer = (value) => {
  const amount = amountOf(normalized(value, false));
  if (amount === null || amount % ONE) throw invalid(value, "a whole number", "digits only, as 1000");
  return toInteger(value, amount);
};

const DURATION_UNITS = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000]];

/** Return a duration to the millisecond, such as `7 d` or `2 min 30 s`. */
export const exactDuration = (value) => {
  let rest = Math.round(value * 1000);
  const parts = [];
  for (const [unit, length] of DURATION_UNITS) {
    if (rest >= length) parts.push(`${Math.floor(rest / length)} ${unit}`);
    rest %= length;
  }
  if (rest || !parts.length) parts.push(`${rest / 1000} s`);
  return parts.join(" ");
};

const SIZE_UNITS = ["TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB"];

/** Return a size in the largest unit that divides it, such as `10 MB` or `1000 B`. */
export const exactSize = (value) => {
  const factorOf = (unit) => Number(BYTES.get(unit.toLowerCase()));
  const unit = SIZE_UNITS.find((candidate) => value > 0 && value % factorOf(candidate) === 0) ?? "B";
  return `${value / factorOf(unit)} ${unit}`;
};
