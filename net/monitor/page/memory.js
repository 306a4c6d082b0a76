// The Memory panel: what fills the memory, and whether more would help. It has the wording of
// `ringctl memory`. The types are those of net/monitor/src/memory.rs.

import { keyElement } from "./keys.js";
import { bar, element, get, muted, show, table, withCommands } from "./render.js";
import { bytes, count, percent, plural } from "./units.js";

/**
 * @typedef {object} RecordGroup
 * @property {string} name
 * @property {number} records
 * @property {number} bytes
 * @property {number} share
 * @property {number} never_read_bytes
 * @property {number} [saved_bytes]
 *
 * @typedef {{ factor: number, limit_bytes: number, hit_ratio: number }} SizeEstimate
 * @typedef {{ reads: number, sampled_keys: number, sizes: SizeEstimate[] }} SizingReport
 *
 * @typedef {{ records: number, bytes: number, limit_bytes: number, index_bytes: number }} FlashUsage
 *
 * @typedef {object} MemoryReport
 * @property {number} nodes
 * @property {number} limit_bytes
 * @property {FlashUsage} [flash]
 * @property {number} [compression_cpu_seconds]
 * @property {RecordGroup} total
 * @property {number} sampled_records
 * @property {boolean} is_exact
 * @property {number} share_error
 * @property {RecordGroup[]} prefixes
 * @property {RecordGroup} other_prefixes
 * @property {RecordGroup[]} value_sizes
 * @property {RecordGroup[]} times_to_live
 * @property {SizingReport | null} sizing
 * @property {string[]} errors
 */

/** Pauses between two requests, in milliseconds. A node renews its report every 30 seconds. */
const [PAUSE, PAUSE_WITHOUT_REPORT] = [5000, 300];
/** A smaller gain of the hit ratio is within the error of its estimate. */
const GAIN_MIN = 0.01;
/** With fewer simulated keys, the estimates can be off by more than a few percentage points. */
const RELIABLE_KEYS = 500;
const FACTORS = new Map([
  [0.25, "A quarter"], [0.5, "Half"], [1, "Now"], [2, "Twice"], [4, "Four times"],
]);

const scope = /** @type {HTMLSelectElement} */ (document.getElementById("scope"));
let dueAt = 0;
let isLoading = false;

/** Loads and shows the report if it is due. A node takes no sample while nobody asks. */
export async function refreshMemory() {
  if (isLoading || document.hidden || performance.now() < dueAt) return;
  const wanted = scope.value;
  isLoading = true;
  dueAt = performance.now() + PAUSE;
  try {
    /** @type {MemoryReport | null} */
    const report = await (await get(`api/memory?scope=${wanted}`)).json();
    if (wanted !== scope.value) return;
    if (!report) dueAt = performance.now() + PAUSE_WITHOUT_REPORT;
    showReport(report);
  } catch (error) {
    const reason = error instanceof Error ? error.message : error;
    show("memory", warning(`There is no report (${reason}). Try \`ringctl memory\`.`));
  } finally {
    isLoading = false;
  }
}

/** @param {MemoryReport | null} report */
function showReport(report) {
  if (!report) return show("memory", muted("Taking a sample…"));
  const errors = report.errors.map((error) =>
    warning(`Incomplete: ${error}. See \`ringctl cluster status\`.`));
  if (report.nodes === 0) return show("memory", errors, muted("No node has reported yet."));
  const hasRecords = report.total.records > 0;
  show("memory",
    element("div", {}, errors),
    element("p", {}, element("strong", {}, summary(report)), " ",
      report.flash ? tiers(report, report.flash) : advice(report.sizing), compression(report)),
    element("div", { class: "tables" },
      hasRecords && [
        prefixTable(report),
        groupTable("Value size", report.value_sizes),
        groupTable("Remaining TTL", report.times_to_live),
      ],
      report.sizing && sizingTable(report.sizing)),
    element("p", { class: "muted" }, recordSource(report), " ", sizingSource(report.sizing)));
}

/** @param {string} text */
const warning = (text) => element("p", { class: "notice warning" }, withCommands(text));

/** @param {RecordGroup} group */
const neverRead = (group) => percent(group.never_read_bytes / Math.max(group.bytes, 1));

/** @param {MemoryReport} report */
function summary({ total, nodes, limit_bytes, flash }) {
  const limit = bytes(limit_bytes + (flash?.limit_bytes ?? 0));
  const memory = nodes > 1 ? `the ${limit} of ${nodes} primaries` : limit;
  if (total.records === 0) return `There are no records in ${memory}.`;
  const records = total.records === 1 ? "1 record takes" : `${count(total.records)} records take`;
  const unread = `${neverRead(total)} of that was never read`;
  return `${records} ${bytes(total.bytes)} of ${memory}; ${unread}.`;
}

/**
 * @param {MemoryReport} report
 * @param {FlashUsage} flash
 */
function tiers({ total, limit_bytes }, flash) {
  /** @type {(records: number, used: number, limit: number) => string} */
  const tier = (records, used, limit) => `${count(records)} with ${bytes(used)} of ${bytes(limit)}`;
  const memory = tier(total.records - flash.records, total.bytes - flash.bytes, limit_bytes);
  const disk = tier(flash.records, flash.bytes, flash.limit_bytes);
  const index = `their index takes ${bytes(flash.index_bytes)} of the memory`;
  return `In memory: ${memory}. On flash: ${disk}; ${index}.`;
}

/** @param {RecordGroup} group */
const ratio = (group) => (1 + (group.saved_bytes ?? 0) / Math.max(group.bytes, 1)).toFixed(1);

/** @param {MemoryReport} report */
function compression({ total, compression_cpu_seconds = 0 }) {
  if (!total.saved_bytes) return "";
  const plain = `${bytes(total.bytes + total.saved_bytes)}: ${ratio(total)} times as much`;
  const time = `${compression_cpu_seconds.toFixed(1)} s of CPU time since the start`;
  return ` Uncompressed, the records would take ${plain}. Compressing has taken ${time}.`;
}

/** @param {SizingReport | null} sizing */
function advice(sizing) {
  if (!sizing) return "Whether more memory would help is unknown: there are too few recent reads.";
  const now = sizing.sizes.find((size) => size.factor === 1)?.hit_ratio ?? 0;
  const helpful = sizing.sizes.find((size) => size.factor > 1 && size.hit_ratio - now >= GAIN_MIN);
  if (!helpful) return `More memory would hardly raise the hit ratio of ${percent(now)}.`;
  const change = `from ${percent(now)} to about ${percent(helpful.hit_ratio)}`;
  return `${FACTORS.get(helpful.factor)} the memory would raise the hit ratio ${change}.`;
}

/** @param {MemoryReport} report */
function prefixTable({ prefixes, other_prefixes }) {
  const others = prefixes.length > 0 ? "(all others)" : "(hidden by -X, -W or --disable-admin)";
  return groupTable("Prefix", [...prefixes, other_prefixes], (group) => {
    if (group === other_prefixes) return others;
    return group.name === "" ? "(no delimiter)" : keyElement(group.name);
  });
}

/**
 * @param {string} title
 * @param {RecordGroup[]} groups
 * @param {(group: RecordGroup) => string | Element} label
 */
function groupTable(title, groups, label = (group) => group.name) {
  /** @type {Record<string, (group: RecordGroup) => string>} */
  const numbers = {
    "Records": (group) => count(group.records),
    "Bytes": (group) => bytes(group.bytes),
    "Share": (group) => percent(group.share),
    "Never read": neverRead,
    ...(groups.some((group) => group.saved_bytes) && { "Ratio": ratio }),
  };
  /** @param {RecordGroup} group */
  const name = (group) => [label(group), bar(group.share, "color-0")];
  return table(groups.filter((group) => group.records > 0), { [title]: name }, numbers);
}

/** @param {SizingReport} sizing */
function sizingTable(sizing) {
  /** @type {Record<string, (size: SizeEstimate) => unknown>} */
  const numbers = {
    "Memory": (size) => bytes(size.limit_bytes),
    "Hit ratio": (size) => percent(size.hit_ratio),
    "Source": (size) => (size.factor === 1 ? "measured" : muted("estimated")),
  };
  /** @param {SizeEstimate} size */
  const name = (size) => [FACTORS.get(size.factor), bar(size.hit_ratio, "color-1")];
  return table(sizing.sizes, { "With another -m": name }, numbers);
}

/** @param {MemoryReport} report */
function recordSource({ is_exact, errors, sampled_records, share_error }) {
  if (is_exact && errors.length > 0) return "All records of the nodes that answered were counted.";
  if (is_exact) return "All records were counted.";
  const sample = plural(sampled_records, "record", count);
  const points = Math.max(200 * share_error, 0.1).toFixed(1);
  return `Estimated from a sample of ${sample}; shares are right to about ${points} points.`;
}

/** @param {SizingReport | null} sizing */
function sizingSource(sizing) {
  if (!sizing) return "";
  const doubt = sizing.sampled_keys < RELIABLE_KEYS ? ", so they are rough" : "";
  const [reads, keys] = [count(sizing.reads), plural(sizing.sampled_keys, "key", count)];
  return `Hit ratios are for ${reads} recent reads; the estimates simulate ${keys}${doubt}.`;
}

scope.addEventListener("change", () => {
  dueAt = 0;
  showReport(null);
  refreshMemory();
});
