// Shows keys and prefixes. A node sends them with `\xNN` for each byte that is not printable ASCII,
// and they read the same here as in `ringctl` (net/monitor/src/key_text.rs).

import { element } from "./render.js";

/** A shortened key keeps its end too, because that is where similar keys differ. */
const [HEAD, TAIL] = [22, 9];
const ESCAPE_OR_CHARACTER = /\\x[0-9a-f]{2}|./gsu;
/** The bytes that may be one character in UTF-8, or else one byte. */
const SEQUENCE = new RegExp(
  String.raw`\\x[cd].\\x[89ab].|\\xe.(?:\\x[89ab].){2}|\\xf.(?:\\x[89ab].){3}|\\x..|.`, "gs");
const INVISIBLE = /[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}\u2800\\]/u;
const COMBINING = /\p{Grapheme_Extend}/u;

/**
 * The keys that the reader has expanded. Rows change places, so an element cannot keep this state.
 * @type {Set<string | undefined>}
 */
const expanded = new Set();

/**
 * Returns the character of a sequence, or null if it is not valid UTF-8.
 * @param {string} sequence
 */
function decode(sequence) {
  try {
    return sequence.length === 1 ? sequence : decodeURIComponent(sequence.replaceAll("\\x", "%"));
  } catch {
    return null;
  }
}

/**
 * Turns valid UTF-8 into text. Spaces, backslashes, invalid bytes and invisible characters remain
 * `\xNN`, so the result can be pasted into `ringctl`.
 * @param {string} escaped
 */
export function readable(escaped) {
  let hasBase = false;
  return escaped.replace(SEQUENCE, (sequence) => {
    const character = decode(sequence) ?? "\0";
    hasBase = !INVISIBLE.test(character) && (hasBase || !COMBINING.test(character));
    return hasBase ? character : sequence;
  });
}

/**
 * A key as an element. A long one is shortened, and expands on a click.
 * @param {string} escaped
 * @returns {Element}
 */
export function keyElement(escaped) {
  const text = readable(escaped);
  const parts = text.match(ESCAPE_OR_CHARACTER) ?? [];
  if (parts.length <= HEAD + TAIL + 1) return element("span", { class: "key" }, text);
  const short = [...parts.slice(0, HEAD), "…", ...parts.slice(-TAIL)].join("");
  return element("details", { class: "key", ...(expanded.has(escaped) && { open: "" }) },
    element("summary", { "data-key": escaped, "title": text }, short),
    element("p", {}, text));
}

document.addEventListener("click", (event) => {
  const { target } = event;
  if (!(target instanceof HTMLElement) || !target.matches(".key summary")) return;
  if (!expanded.delete(target.dataset.key)) expanded.add(target.dataset.key);
});
