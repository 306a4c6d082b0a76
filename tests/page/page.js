// Tests the live page in Chromium, with a cluster under load. `cargo test --test long` runs this file.
//
// It prints how long the page took, but asserts no time. For pictures such as
// docs/monitoring/page.png, add `--nodes 6 --history 40 --screenshots FOLDER`:
//
//   NODE_PATH=target/peers/node_modules node tests/page/page.js \
//       --ringcached target/release/ringcached --chromium "$(command -v chromium)"

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { parseArgs } = require("node:util");
const axe = require("axe-core");
const { chromium } = require("playwright-core");
const { Cluster, KEYS, SECRET, until } = require("./cluster.js");
const { showsASingleNode } = require("./single.js");

const names = ["ringcached", "chromium", "nodes", "screenshots", "history", "texts"];
const options = parseArgs({ options: Object.fromEntries(names.map((name) => [name, { type: "string" }])) }).values;
const founders = Number(options.nodes ?? 4);
const DESKTOP = { width: 1360, height: 948 };
/** The verdict, the groups and the events of six nodes. */
const OVERVIEW = { x: 0, y: 0, width: 1360, height: 552 };
const PHONE = { width: 375, height: 1100 };

const cluster = new Cluster(options.ringcached, founders);
const see = (page, selector, text) => page.locator(selector, { hasText: text }).first().waitFor();

/** Waits until the text appears, and returns the time. Playwright's own waits poll too rarely. */
async function timeOf(page, id, text) {
  const appears = ([id, text]) => new Promise((resolve, reject) => {
    setInterval(() => document.getElementById(id).textContent.includes(text) && resolve(Date.now()), 10);
    setTimeout(reject, 120000, `never: ${text}`);
  });
  return page.evaluate(appears, [id, text]);
}

async function opensQuicklyAndAlone(page) {
  assert.equal((await fetch(cluster.url(0))).status, 401);
  await page.goto(cluster.url(0));
  await see(page, "#summary", `${founders} nodes`);
  const timings = (type) => page.evaluate((type) => performance.getEntriesByType(type).map((entry) => entry.toJSON()), type);
  const paint = await until("the first paint", async () => (await timings("paint"))[1]);
  const files = [...await timings("navigation"), ...await timings("resource")];
  const data = files.find((file) => file.name.includes("api/overview"));
  const bytes = files.filter((file) => file.startTime <= data.startTime).reduce((sum, file) => sum + file.transferSize, 0);
  console.log(`first paint: ${paint.startTime.toFixed()} ms, data: ${data.responseEnd.toFixed()} ms, ${bytes} bytes`);
  assert(bytes < 200000 && files.every((file) => file.name.startsWith(cluster.url(0))));
  await see(page, "#health", "Healthy");
  assert.equal(await page.inputValue("#period"), "minutes", "a new cluster has too few averages of the hour");
  await until("all nodes have reported", async () => await page.locator("#nodes tr", { hasText: "of 64.0 MiB" }).count() === founders);
  await see(page, "#nodes", "zone-1");
  await see(page, "#hot-keys", cluster.hotKey);
  await see(page, "#hot-prefixes", "product:");
  await see(page, "#memory", /records take .* of the .* of \d+ primaries.*session:/);
  await page.selectOption("#scope", "node");
  await see(page, "#memory", /(records take .* of|no records in) 64\.0 MiB/);
  await page.selectOption("#scope", "cluster");
}

async function showsAFailover(page) {
  const isVictim = (group) => group.primary !== cluster.address(0) && !group.is_degraded;
  const { primary, group } = await until("a complete group", async () => (await cluster.ringctl("status")).groups.find(isVictim));
  const victim = cluster.list.indexOf(primary);
  const killedAt = Date.now();
  const killed = cluster.kill(victim);
  console.log(`failover: visible ${await timeOf(page, "events", `took over group ${group} from ${primary}`) - killedAt} ms after the kill`);
  await see(page, "#problems", `do not answer: ${primary}`);
  await see(page, "#health", "Degraded");
  const withoutCommand = page.locator("#problems li", { hasNot: page.locator("code", { hasText: /^ringctl / }) });
  assert.deepEqual(await withoutCommand.allInnerTexts(), []);
  await see(page, "#verdict", "All keys are served. If node");
  await see(page, "#groups .critical", "down");
  await see(page, "[aria-live]", /\w/);
  if (options.screenshots) await sleep(4000);
  await isAccessible(page, "dark");
  await screenshot(page, "failover", { fullPage: true });
  await killed;
  await cluster.start([victim]);
  await see(page, "#health", "Healthy");
}

/** On a busy machine the page can miss a whole move, so this starts new ones until `signal` aborts. */
async function repeatMoves(signal) {
  await sleep(20000);
  for (let turn = 0; !signal.aborted; turn++) {
    const { groups } = await cluster.ringctl("status");
    await cluster.ringctl("move", "0-16383", groups[turn % 2].primary).catch(() => sleep(1000));
  }
}

/** Returns a function for the highest number of records that the page has shown since this call. */
async function watchRecords(page) {
  const watched = await page.evaluateHandle(() => {
    const [seen, summary] = [{ most: 0 }, document.getElementById("summary")];
    const read = () => (seen.most = Math.max(seen.most, 1000 * (/([\d.]+) k records/.exec(summary.textContent)?.[1] ?? 0)));
    new MutationObserver(read).observe(summary, { subtree: true, characterData: true, childList: true });
    read();
    return seen;
  });
  return async () => (await watched.jsonValue()).most;
}

async function showsAMove(page) {
  const mostRecords = await watchRecords(page);
  await cluster.ringctl("set", "move-rate", "1");
  await cluster.start([founders, founders + 1]);
  const repeating = new AbortController();
  repeatMoves(repeating.signal);
  const isMoving = async () => /^ringcache_cluster_moves [1-9]/m.test(await (await fetch(`${cluster.url(0)}metrics`)).text());
  const [beganAt, seenAt] = await Promise.all([until("a move", isMoving).then(Date.now), timeOf(page, "moves", "Moving")]);
  console.log(`move: visible ${seenAt - beganAt} ms after it began`);
  await page.emulateMedia({ colorScheme: "light" });
  await see(page, "#moves", /iB\/s · \d+ s left/);
  await screenshot(page, "move", { clip: OVERVIEW });
  // Enough records must be on two nodes for a wrong sum to stand out.
  await see(page, "#moves", /([4-9]|\d\d)\.\d MiB of/);
  repeating.abort();
  await isAccessible(page, "light");
  await cluster.ringctl("set", "move-rate", "0");
  await see(page, "#events", "slots moved from");
  // During a move the number is an estimate.
  const most = await mostRecords();
  console.log(`records: at most ${most} of ${KEYS}`);
  assert(most > 0.95 * KEYS && most < 1.05 * KEYS, `${most} records`);
}

async function isAccessible(page, colorScheme) {
  await page.emulateMedia({ colorScheme });
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => axe.run());
  assert.deepEqual(violations.map(({ help, nodes }) => `${help}: ${nodes[0].html}`), []);
}

async function worksWithTheKeyboard(page) {
  const focused = (name) => page.evaluate((name) => document.activeElement.getAttribute(name), name);
  await until("Tab reaches a chart", async () => await page.keyboard.press("Tab") ?? await focused("role") === "slider");
  const time = Number(await focused("aria-valuenow"));
  await page.keyboard.press("ArrowLeft");
  await until("an update keeps the focus", async () => Number(await focused("aria-valuemax")) > time);
  assert.equal(Number(await focused("aria-valuenow")), time - 1);
  assert.match(await focused("aria-valuetext"), /^\d\d:\d\d:\d\d: reads \d/);
  await page.keyboard.press("Shift+Tab");
  await Promise.all([page.waitForResponse(/period=hour/), page.keyboard.press("ArrowDown")]);
  await page.keyboard.press("ArrowUp");
}

/** Each figure must be on the screen without scrolling sideways. */
async function fitsAPhone(page, name) {
  await page.setViewportSize(PHONE);
  const isCutOff = (cell) => cell.getBoundingClientRect().right > innerWidth || cell.scrollWidth > cell.clientWidth + 1;
  const cutOff = `[...document.querySelectorAll("td, dd")].filter(${isCutOff}).map((cell) => cell.outerHTML)`;
  assert.deepEqual(await page.evaluate(cutOff), []);
  await page.evaluate(() => scrollTo(0, 0));
  await screenshot(page, name, { fullPage: true });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), PHONE.width);
}

async function fitsAPhoneWhateverTheKeys(page) {
  await page.setViewportSize(PHONE);
  cluster.hotKey = `<img/src=x/onerror=alert(1)>${"w".repeat(200)}`;
  await see(page, "#hot-keys", "<img/src=x");
  await fitsAPhone(page, "phone");
}

/** Twenty more browsers send what the page sends, while the page continues to update. */
async function servesTwentyBrowsers(page) {
  const headers = { Authorization: `Basic ${btoa(`:${SECRET}`)}` };
  const browse = async () => {
    for (const path of ["", "main.js", "api/overview?period=hour", "api/overview", "api/overview"]) {
      const response = await fetch(cluster.url(0) + path, { headers });
      assert.equal(response.status, 200, await response.text());
    }
  };
  await Promise.all([page.waitForResponse((response) => response.ok()), ...Array.from({ length: 20 }, browse)]);
}

async function showsLocks(page) {
  assert.doesNotMatch(await page.locator("#summary").innerText(), /lock/);
  await cluster.ringctl("set", "lock-prefix", "lock:");
  await cluster.ringctl("set", "lock-ttl-max", "60");
  await see(page, "#summary", "0 locks, 16384 quiet slots");
}

async function screenshot(page, name, more = {}) {
  if (!options.screenshots) return;
  await sleep(1500);
  await page.screenshot({ path: `${options.screenshots}/${name}.png`, caret: "initial", ...more });
}

async function main() {
  const browser = await chromium.launch({ executablePath: options.chromium });
  const page = await browser.newPage({ viewport: DESKTOP, httpCredentials: { username: "any", password: SECRET } });
  page.setDefaultTimeout(120000);
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
  const checks = { see, isAccessible, fitsAPhone, screenshot };
  await Promise.all([
    showsASingleNode(page, cluster, JSON.parse(options.texts ?? "[]"), checks),
    cluster.start([...cluster.list.keys()]).then(() => cluster.startLoad(options.history ?? 0)),
  ]);
  await page.setViewportSize(DESKTOP);
  await opensQuicklyAndAlone(page);
  await screenshot(page, "page", { clip: OVERVIEW });
  await showsAFailover(page);
  await showsAMove(page);
  await worksWithTheKeyboard(page);
  await fitsAPhoneWhateverTheKeys(page);
  await servesTwentyBrowsers(page);
  await showsLocks(page);
  assert.deepEqual(errors, []);
  await cluster.kill(0);
  await see(page, "#health", "No connection");
  await cluster.start([0]);
  await see(page, "#health", "Healthy");
  await browser.close();
  process.exit();
}

main();
