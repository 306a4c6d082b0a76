// Numbers with their units. They read the same as in `ringctl` (net/monitor/src/units.rs).

/** @typedef {(value: number | null | undefined) => string} Format */

export const UNKNOWN = "–";

/**
 * Like Rust, this rounds an exact tie to the even digit.
 * @param {number} value
 * @param {0 | 1} decimals
 */
function fixed(value, decimals) {
  const roundsDown = Number.isInteger(value * 4) && (value * 10 ** decimals) % 2 === 0.5;
  return (roundsDown ? value - 0.01 : value).toFixed(decimals);
}

/** @type {(factor: number, units: string[]) => Format} */
const scaled = (factor, units) => (value) => {
  if (value == null) return UNKNOWN;
  let unit = 0;
  for (; value >= 999.5 && unit + 1 < units.length; unit++) value /= factor;
  return fixed(value, unit > 0 && value < 99.95 ? 1 : 0) + units[unit];
};

export const count = scaled(1000, ["", " k", " M", " G"]);
export const bytes = scaled(1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
export const micros = scaled(1000, [" µs", " ms", " s"]);

/** @type {Format} */
export const percent = (ratio) => (ratio == null ? UNKNOWN : `${fixed(ratio * 100, 1)} %`);

/** @type {Format} */
export const seconds = (value) => {
  if (value == null) return UNKNOWN;
  if (value < 120) return `${value} s`;
  if (value < 7200) return `${Math.floor(value / 60)} min`;
  if (value < 172800) return `${Math.floor(value / 3600)} h`;
  return `${Math.floor(value / 86400)} days`;
};

/**
 * A number with a noun, such as `1 slot` or `2 slots`.
 * @param {number} number
 * @param {string} noun
 * @param {Format} format
 */
export function plural(number, noun, format = String) {
  return `${format(number)} ${noun}${number === 1 ? "" : "s"}`;
}
