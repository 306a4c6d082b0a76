// Requests data, and creates and updates elements. Keys come from clients, so no text is ever
// parsed as HTML.
// @ts-nocheck: this file has no types, but files that have them import it.

const SVG_TAGS = new Set(["svg", "g", "path", "line", "rect", "text", "title"]);
const TIMEOUT = 4000;

/** Requests a path of the node. Throws unless the response is a success or 304 Not Modified. */
export async function get(path, headers = {}) {
  // fetch refuses a relative URL if the address of the page contains a password.
  const url = new URL(path, location.origin + location.pathname);
  const response = await fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT) });
  if (!response.ok && response.status !== 304) throw new Error((await response.text()).trim());
  return response;
}

/** Creates an element. Children may be nested in arrays; null and false are left out. */
export function element(tag, attributes, ...children) {
  const created = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) created.setAttribute(name, value);
  created.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return created;
}

/**
 * Sets the children of the element with this ID. Only differences are applied, so the focus,
 * selected text and the position of a screen reader stay where they are.
 */
export function show(id, ...children) {
  updateChildren(document.getElementById(id), element("div", {}, children));
}

function updateChildren(parent, wanted) {
  const children = [...wanted.childNodes];
  children.forEach((child, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(child);
    else if (old.nodeName !== child.nodeName) old.replaceWith(child);
    else if (!old.isEqualNode(child)) update(old, child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function update(old, wanted) {
  if (old.nodeType === Node.TEXT_NODE) {
    old.data = wanted.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  updateChildren(old, wanted);
}

export const muted = (...children) => element("span", { class: "muted" }, children);

/** Marks up the parts of a sentence that are in backticks. */
export const withCommands = (text) => text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? element("code", {}, part) : part));

/** A decorative horizontal bar for a number that is also shown as text. `share` is 0 to 1. */
export function bar(share, color = "") {
  const filled = element("rect", { width: `${Math.round((share || 0) * 100)}%`, height: "100%" });
  return element("svg", { class: `bar ${color}`, "aria-hidden": true }, filled);
}

/** A table. `texts` and `numbers` map the titles of columns to functions of a row. */
export function table(rows, texts, numbers) {
  const columns = Object.entries({ ...texts, ...numbers });
  const align = (title) => (title in numbers ? "numeric" : "");
  const head = columns.map(([title]) => element("th", { scope: "col", class: `muted ${align(title)}` }, title));
  const cells = (row) => columns.map(([title, cell], at) =>
    at === 0
      ? element("th", { scope: "row" }, cell(row))
      : element("td", { "class": align(title), "data-title": title }, cell(row)));
  return element("table", {},
    element("thead", {}, element("tr", {}, head)),
    element("tbody", {}, rows.map((row) => element("tr", {}, cells(row)))));
}

export const sum = (numbers) => numbers.reduce((total, number) => total + (number ?? 0), 0);

/** The local time of day of a Unix time in seconds. */
export const clock = (time) => new Date(time * 1000).toTimeString().slice(0, 8);
