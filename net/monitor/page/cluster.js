// Renders the current state of the cluster or the single node: the main figures, the ring of slots,
// groups, moves, nodes, and hot keys, prefixes and slots.

import { keyElement } from "./keys.js";
import { bar, element, muted, show, sum, table } from "./render.js";
import { UNKNOWN, bytes, count, micros, percent, plural, seconds } from "./units.js";

const SLOTS = 16384;
const COLORS = 8;
const RADIUS = 98;
/** The space between two ranges of the ring, and the smallest range with a label, in slots. */
const GAP_SLOTS = 60;
const LABEL_SLOTS = 500;

const color = (group) => (group == null ? "neutral" : `color-${group % COLORS}`);
const requests = (figures) => sum([figures.reads, figures.writes]);
const state = (node) => element("span", { class: `state ${node.state.severity}` }, node.state.text);

const memory = (figures) => [bytes(figures.memory_bytes), figures.limit_bytes && muted(` of ${bytes(figures.limit_bytes)}`)];

/**
 * The flash tiers of some nodes together; undefined if they have none.
 * @param {{ facts?: { flash?: { bytes: number, limit_bytes: number } } }[]} nodes
 */
function flash(nodes) {
  const tiers = nodes.flatMap((node) => node.facts?.flash ?? []);
  if (tiers.length === 0) return undefined;
  return memory({ memory_bytes: sum(tiers.map((tier) => tier.bytes)), limit_bytes: sum(tiers.map((tier) => tier.limit_bytes)) });
}

export const hasReplication = ({ cluster, nodes }) =>
  cluster ? cluster.replicas > 0 : ["primary", "replica", "peer"].includes(nodes[0].role);

export function showCluster(overview) {
  const { cluster, nodes } = overview;
  const records = plural(overview.records, "record", count);
  const clients = plural(sum(nodes.map((node) => node.facts?.connections)), "client", count);
  show("cluster-title", cluster ? "Cluster" : "Node");
  show("summary", cluster ? `${plural(nodes.length, "node")} · ${records} · ${clients}${describeLocks(overview)}` : describeNode(nodes[0]));
  show("figures", mainFigures(overview));
  show("ring", cluster && ring(overview));
  show("groups", cluster && [...new Set(nodes.map((node) => node.group))].map((group) => groupCard(group, overview)));
  show("moves", cluster?.moves.map(move));
  show("nodes", cluster && nodeTable(overview));
  show("hot-keys", hotTable("Key", overview.hot_keys, overview));
  show("hot-prefixes", hotTable("Prefix", overview.hot_prefixes, overview));
  show("hot-slots", cluster && hotTable("Slot", overview.hot_slots, overview));
}

/** Empty if locks are off. */
const describeLocks = ({ cluster: { quiet_slots }, locks }) =>
  quiet_slots == null ? "" : ` · ${plural(locks, "lock", count)}, ${plural(quiet_slots, "quiet slot")}`;

const describeNode = (node) => [
  state(node), node.role !== "standalone" && ` · ${node.role}`,
  node.facts && ` · up for ${seconds(node.facts.uptime_seconds)} · version ${node.facts.version}`,
];

/**
 * The shares of the reads that did not come from a primary in the reader's zone.
 * @param {Record<string, number>} totals
 */
function readOrigins(totals) {
  const origins = { "hot-key caches": totals.copy_reads, replicas: totals.replica_reads, "other zones": totals.other_zone_reads };
  const used = Object.entries(origins).filter(([, reads]) => reads > 0 && totals.reads > 0);
  return Object.fromEntries(used.map(([name, reads]) => [`Reads from ${name}`, percent(Math.min(1, reads / totals.reads))]));
}

/** A single node has no table of nodes, so all of its figures are here. */
function mainFigures(overview) {
  const { cluster, nodes, totals } = overview;
  const figures = {
    "Requests/s": count(requests(totals)),
    "Hit ratio": percent(totals.hit_ratio),
    "Latency, p99": micros(totals.p99_us),
    [cluster?.replicas > 0 ? "Memory incl. replicas" : "Memory"]: memory(totals),
    ...(flash(nodes) && { "Flash": flash(nodes) }),
    ...(cluster && requests(totals) > 0 && { "Forwarded": percent(Math.min(1, totals.forwarded / requests(totals))) }),
    ...readOrigins(totals),
    ...(!cluster && {
      "Records": count(overview.records),
      "Clients": count(nodes[0].facts?.connections),
      "CPU": percent(totals.cores),
      "Evictions/s": count(totals.evictions),
    }),
  };
  return Object.entries(figures).map(([title, value]) =>
    element("div", {}, element("dt", { class: "muted" }, title), element("dd", {}, value)));
}

/** The coordinates of a slot on a circle. Slot 0 is at the top. */
function point(slot, radius) {
  const angle = (slot / SLOTS) * 2 * Math.PI;
  return [Math.sin(angle), -Math.cos(angle)].map((value) => (value * radius).toFixed(2));
}

function arc(range, radius, classes, description) {
  const gap = Math.min(GAP_SLOTS, range.count / 2) / 2;
  const [from, middle, to] = [gap, range.count / 2, range.count - gap].map((at) => point(range.first + at, radius));
  const curve = `A${radius},${radius} 0 0 1`;
  const title = element("title", {}, `Slots ${range.first} to ${range.first + range.count - 1}: ${description}`);
  return element("path", { class: classes, d: `M${from} ${curve} ${middle} ${curve} ${to}` }, title);
}

function ownedArc(range, nodes) {
  const primary = nodes.find((node) => node.group === range.group && node.role === "primary");
  if (!primary || primary.state.severity === "critical") return arc(range, RADIUS, "critical", "not served");
  const [x, y] = point(range.first + range.count / 2, RADIUS);
  return [
    arc(range, RADIUS, color(range.group), `group ${range.group}, ${primary.address}`),
    range.count >= LABEL_SLOTS && element("text", { x, y, class: "number" }, range.group),
  ];
}

function ring({ cluster, nodes }) {
  const label = `The ring of all ${SLOTS} slots`;
  return element("svg", { viewBox: "-122 -122 244 244", role: "img", "aria-label": label },
    cluster.ranges.map((range) => ownedArc(range, nodes)),
    cluster.moves.map((move) => arc(move, RADIUS + 19, `moving ${color(move.to)}`, `moving to group ${move.to}`)),
    element("text", { y: -8, class: "total" }, SLOTS),
    element("text", { y: 21 }, "slots"));
}

function groupCard(group, { cluster, nodes }) {
  const members = nodes.filter((node) => node.group === group);
  const rate = sum(members.map((node) => requests(node.figures)));
  const busiest = Math.max(rate, ...nodes.map((node) => requests(node.figures)));
  const slots = () => sum(cluster.ranges.filter((range) => range.group === group).map((range) => range.count));
  const title = group != null ? `Group ${group}` : "Without a group";
  // A healthy node shows its role instead of its state.
  const member = (node) => element("li", { class: "spread" },
    element("span", {}, node.address, node.zone && muted(` ${node.zone}`)),
    node.state.severity === "normal" ? muted(node.role) : state(node));
  return element("li", { class: color(group) },
    element("div", { class: "spread" },
      element("h3", { class: "swatch" }, title), group != null && muted(plural(slots(), "slot"))),
    group != null && [bar(rate / busiest), muted(`${count(rate)} requests/s`)],
    element("ul", {}, members.map(member)));
}

function move({ count: slots, from, to, progress }) {
  const title = `Moving ${plural(slots, "slot")} from group ${from} to group ${to}`;
  const share = progress?.expected_bytes ? progress.received_bytes / progress.expected_bytes : 0;
  const details = share === 0 ? ["starting"] : [
    `${bytes(progress.received_bytes)} of ${bytes(progress.expected_bytes)}`,
    `${bytes(progress.bytes_per_second)}/s`,
  ];
  if (progress?.seconds_left) details.push(`${seconds(progress.seconds_left)} left`);
  return element("li", { class: color(to) },
    element("p", { class: "spread" }, element("strong", {}, title), muted(details.join(" · "))),
    element("div", { role: "progressbar", "aria-label": title, "aria-valuenow": Math.round(share * 100) }, bar(share)));
}

function nodeTable(overview) {
  const { nodes } = overview;
  const figure = (name, format) => (node) => format(node.figures[name]);
  return table(nodes, {
    "Node": (node) => node.address,
    "Group": ({ group }) => (group == null ? UNKNOWN : element("span", { class: `swatch ${color(group)}` }, group)),
    ...(nodes.some((node) => node.zone) && { "Zone": (node) => node.zone ?? UNKNOWN }),
    "Role": (node) => node.role,
    "State": state,
  }, {
    "Reads/s": figure("reads", count),
    "Writes/s": figure("writes", count),
    "Hit ratio": figure("hit_ratio", percent),
    "p99": figure("p99_us", micros),
    "CPU": figure("cores", percent),
    "Memory": (node) => memory(node.figures),
    ...(flash(overview.nodes) && { "Flash": (node) => flash([node]) ?? UNKNOWN }),
    "Records": (node) => count(node.facts?.records),
    "Clients": (node) => count(node.facts?.connections),
    ...(hasReplication(overview) && { "Lag": figure("lag_us", micros) }),
    "Uptime": (node) => seconds(node.facts?.uptime_seconds),
    "Version": (node) => node.facts?.version ?? UNKNOWN,
  });
}

function hotTable(title, rows, { cluster, nodes }) {
  if (!rows) return muted("Hidden, because clients may not list keys (-X, -W or --disable-admin).");
  if (rows.length === 0) return muted("None stands out.");
  const group = (row) => nodes.find((node) => node.address === row.node)?.group ?? 0;
  return table(rows, {
    [title]: (row) => [keyElement(row.name), bar(row.requests_per_second / rows[0].requests_per_second, color(group(row)))],
    ...(cluster && rows[0].node && { "Node": (row) => row.node }),
  }, { "Requests/s": (row) => count(row.requests_per_second) });
}
