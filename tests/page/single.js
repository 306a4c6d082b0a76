// The steps of page.js for nodes without a cluster, and for the Memory panel.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const net = require("node:net");
const { until } = require("./cluster.js");

const LONG_KEY = `<img/src=x/onerror=alert(1)>:${"w".repeat(200)}:end`;
const INVALID_KEY = Buffer.from("\xff\x1b[2J\xe2\x80\xae:1", "latin1");
/** Prefix, records, size of the values, and time to live. */
const RECORDS = [
  ["user:", 3000, 1000, 0], ["größe:", 1000, 500, 3000], ["<b>bold</b>:", 500, 200, 590], ["plain", 100, 10, 0],
];

const rowsOf = (page, selector) => page.locator(`${selector} tbody tr`).evaluateAll((rows) =>
  rows.map((row) => [...row.cells].map((cell) => cell.innerText.trim()).join(" | ")));
const set = (key, size, seconds) =>
  Buffer.concat(["set ", key, ` 0 ${seconds} ${size}\r\n${"v".repeat(size)}\r\n`].map((part) => Buffer.from(part)));

/** Fills a node, and reads three of its keys until the result is destroyed. */
async function startLoad(connect) {
  const filler = connect();
  for (const [prefix, records, size, seconds] of RECORDS) {
    for (let at = 0; at < records; at++) filler.write(set(prefix + at, size, seconds));
  }
  filler.write(set(INVALID_KEY, 1, 0));
  filler.write(`get ${Array.from({ length: 750 }, (_, at) => `user:${at}`).join(" ")}\r\n`);
  await once(filler.end(), "close");
  const reader = connect();
  const read = Buffer.concat([`get größe:0 ${LONG_KEY} `, INVALID_KEY, "\r\n"].map((part) => Buffer.from(part)));
  const timer = setInterval(() => reader.write(read), 10);
  return reader.on("close", () => clearInterval(timer));
}

async function showsWhatFillsTheMemory(page, see) {
  await see(page, "#memory", /4\.6 k records take .* of 64\.0 MiB; .*All records were counted/);
  const rows = (await rowsOf(page, "#memory")).join("\n");
  assert.match(rows, /^user: \| 3\.0 k \| 3\.\d MiB \| 8\d\.\d % \| 75\.\d %$/m);
  for (const start of [
    "größe: | 1.0 k", "<b>bold</b>: | 500", "(no delimiter) | 100", String.raw`\xff\x1b[2J\xe2\x80\xae: | 1`,
    "up to 1 KiB | 4.0 k", "up to 1 h | 1.0 k", "no expiry | 3.1 k",
  ]) assert(rows.includes(start), `${start} in ${rows}`);
}

async function showsKeysAsPlainText(page, see) {
  for (const key of ["größe:0", String.raw`\xff\x1b[2J\xe2\x80\xae:1`]) await see(page, "#hot-keys", key);
  await see(page, "#hot-prefixes", "größe:");
  const long = page.locator("#hot-keys details");
  assert.equal(await long.innerText(), "<img/src=x/onerror=ale…wwwww:end");
  await long.locator("summary").press("Enter");
  for (let updates = 0; updates < 2; updates++) await page.waitForResponse((it) => it.ok() && it.url().includes("overview"));
  assert((await long.innerText()).endsWith(LONG_KEY), "an update keeps the key expanded");
  assert.equal(await page.locator("main :is(img, b)").count(), 0);
}

/** `texts` has the results of units.rs and key_text.rs, as lists of function, argument and text. */
async function writesLikeRingctl(page, texts) {
  const shown = await page.evaluate(async (texts) => {
    const functions = { ...await import("./units.js"), ...await import("./keys.js") };
    return texts.map(([name, argument]) => [name, argument, functions[name](argument)]);
  }, texts);
  assert.deepEqual(shown, texts);
}

/** A sample and an estimate need too many records and reads for this test, so it edits a report. */
async function showsEstimatesAndErrors(page, see) {
  const report = await page.evaluate(async () => (await fetch("api/memory")).json());
  const sizes = [[0.25, 0.5], [0.5, 0.7], [1, 0.8], [2, 0.805], [4, 0.9]]
    .map(([factor, hit_ratio]) => ({ factor, hit_ratio, limit_bytes: factor * report.limit_bytes }));
  const sampled = {
    is_exact: false, sampled_records: 120000, share_error: 0.004, errors: ["<b>a</b>: timeout"],
    sizing: { reads: 2e6, sampled_keys: 400, sizes },
  };
  const reloadWith = async (changes) => {
    await page.route("**/api/memory*", (route) => route.fulfill({ json: { ...report, ...changes } }));
    await page.reload();
  };
  await reloadWith({ sizing: null });
  await see(page, "#memory", "there are too few recent reads");
  await reloadWith(sampled);
  for (const text of [
    "Incomplete: <b>a</b>: timeout.", "Four times the memory would raise the hit ratio from 80.0 % to about 90.0 %",
    "a sample of 120 k records; shares are right to about 0.8 points", "simulate 400 keys, so they are rough",
  ]) await see(page, "#memory", text);
  assert.deepEqual((await rowsOf(page, "#memory")).slice(-5), [
    "A quarter | 16.0 MiB | 50.0 % | estimated", "Half | 32.0 MiB | 70.0 % | estimated", "Now | 64.0 MiB | 80.0 % | measured",
    "Twice | 128 MiB | 80.5 % | estimated", "Four times | 256 MiB | 90.0 % | estimated",
  ]);
}

/** Runs all steps. `checks` has the functions that page.js shares. */
async function showsASingleNode(page, cluster, texts, { see, isAccessible, fitsAPhone, screenshot }) {
  const [open, closed] = await Promise.all([cluster.startSingle(100, []), cluster.startSingle(101, ["-X"])]);
  const load = ({ port, host }) => startLoad(() => net.connect(port, host).on("error", () => {}).resume());
  const readers = await Promise.all([open, closed].map(load));
  await page.goto(open.url);
  await see(page, "#figures", /Records4\.6 k/);
  await showsWhatFillsTheMemory(page, see);
  await showsKeysAsPlainText(page, see);
  await until("the charts", () => page.locator("#charts .card").count());
  assert.doesNotMatch(await page.locator("body").innerText(), /\b(slots?|lag|group|cluster|primaries)\b/i);
  assert(!await page.locator("#ring").isVisible());
  await writesLikeRingctl(page, texts);
  await screenshot(page, "single", { fullPage: true });
  await showsEstimatesAndErrors(page, see);
  await fitsAPhone(page, "single-phone");
  await isAccessible(page, "light");
  await page.unrouteAll();
  await page.goto(closed.url);
  for (const id of ["#memory", "#hot-prefixes"]) await see(page, id, /hidden/i);
  assert.doesNotMatch(await page.content(), /user:|größe/);
  readers.forEach((reader) => reader.destroy());
}

module.exports = { showsASingleNode };
