// Fetches the overview from the node (net/monitor/src/overview.rs), and shows its health and events.

import { latestTime, showCharts } from "./charts.js";
import { showCluster } from "./cluster.js";
import { refreshMemory } from "./memory.js";
import { clock, element, get, show, withCommands } from "./render.js";
import { plural } from "./units.js";

/** Pauses between two requests, in milliseconds. Most responses are 304 Not Modified. */
const [PAUSE, PAUSE_WHILE_HIDDEN, PAUSE_AFTER_ERROR] = [200, 3000, 1000];
/** The charts are reloaded this often, because a node may report its history late. */
const RELOAD_CHARTS_EVERY = 30000;
/** With fewer samples than this, the page opens with the last 5 minutes. */
const HOUR_SAMPLES_MIN = 30;

const [pause, theme, node, period] = ["pause", "theme", "node", "period"].map((id) => document.getElementById(id));
const isPaused = () => pause.getAttribute("aria-pressed") === "true";
const selection = () => `period=${period.value}${node.value && `&node=${node.value}`}`;

/** The overview on the screen, and its ETag. */
let shown = null;
let tag = "";
/** The selected period and node of the charts, and when they were last loaded completely. */
let loaded = { selection: null, at: 0 };

async function refresh() {
  const wanted = selection();
  const reloads = wanted !== loaded.selection || Date.now() - loaded.at > RELOAD_CHARTS_EVERY;
  const after = reloads ? 0 : latestTime();
  const response = await get(`api/overview?${wanted}&after=${after}`, reloads ? {} : { "If-None-Match": tag });
  if (response.status === 304) return;
  const overview = await response.json();
  const isNewCluster = !shown && overview.charts.times.length < HOUR_SAMPLES_MIN;
  if (isNewCluster && period.value === "hour" && !location.hash.includes("period=")) {
    // The few averages of the hour would contradict the figures of the last second.
    period.value = "minutes";
    return refresh();
  }
  // Until all nodes have reported, the sums lack a part of the history.
  const hasOtherNodes = shown && answering(overview) !== answering(shown);
  if (reloads) loaded = { selection: wanted, at: Date.now() };
  else if (hasOtherNodes) loaded.at = 0;
  tag = response.headers.get("ETag");
  showOverview(overview, after);
}

const answering = (overview) => overview.nodes.filter((node) => node.facts).length;

function showOverview(overview, after) {
  const { cluster, this_node, verdict, problems, events } = overview;
  const news = events.filter((event) => event.millis > shown?.events[0]?.millis);
  if (news.length > 0) show("announcement", news.reverse().map((event) => event.notice.text).join(" "));
  shown = overview;
  document.body.className = cluster ? "" : "single";
  show("source", cluster && `Cluster ${cluster.id} · epoch ${cluster.epoch} · seen from `, this_node);
  showHealth(headline(verdict, problems), problems, verdict);
  show("events", events.map((event) => eventLine(event, overview.time)));
  showNodeChoices(overview.nodes);
  showCluster(overview);
  showCharts(overview, after);
}

/** The health of the cluster. Single nodes may have problems even if it is healthy. */
function headline(verdict, problems) {
  if (verdict && verdict.severity !== "normal") return verdict.health.replace(/^./, (first) => first.toUpperCase());
  const count = problems.filter(({ severity }) => severity !== "normal").length;
  return count > 0 ? plural(count, "problem") : "Healthy";
}

function showHealth(summary, problems, verdict) {
  const severity = verdict?.severity === "critical" ? "critical" : problems[0]?.severity ?? "normal";
  show("verdict", verdict && [element("strong", {}, verdict.summary), ` ${verdict.risk}`]);
  document.title = `${summary} · Ringcache`;
  show("health", element("span", { class: `badge ${severity}` }, summary));
  show("problems", problems.map(({ severity, text }) => element("li", { class: `notice ${severity}` }, withCommands(text))));
}

function eventLine({ millis, notice }, now) {
  const date = new Date(millis);
  const isToday = date.toDateString() === new Date(now * 1000).toDateString();
  const day = isToday ? "" : date.toDateString().slice(4, 11);
  return element("li", { class: notice.severity },
    element("time", { class: "muted", datetime: date.toISOString() }, day + clock(millis / 1000)),
    element("p", {}, notice.text));
}

function showNodeChoices(nodes) {
  const chosen = node.value;
  const addresses = [...new Set(["", chosen, ...nodes.map((node) => node.address)])].sort();
  show("node", addresses.map((value) => element("option", { value }, value || "All nodes")));
  if (node.value !== chosen) node.value = chosen;
  node.hidden = addresses.length <= 2;
}

function showFailure(error) {
  const age = shown ? ` The page shows the state of ${clock(shown.time)}.` : "";
  const advice = shown?.cluster ? " Any other node with --http shows the same cluster." : "";
  const text = `This node does not answer (${error.message}).${age} Run \`ringctl status\` on its machine.${advice}`;
  showHealth("No connection", [{ severity: "critical", text }]);
  document.body.classList.add("stale");
  loaded.at = 0;
}

async function poll() {
  try {
    if (!isPaused()) await refresh();
    if (selection() !== loaded.selection) await refresh();
    if (!isPaused()) refreshMemory();
    setTimeout(poll, document.hidden ? PAUSE_WHILE_HIDDEN : PAUSE);
  } catch (error) {
    showFailure(error);
    setTimeout(poll, PAUSE_AFTER_ERROR);
  }
}

/** Stores a choice in the URL's fragment, so that it survives a reload and can be shared. */
function remember(select) {
  const choices = () => new URLSearchParams(location.hash.slice(1));
  const saved = choices().get(select.id);
  if ([...select.options].some((option) => option.value === saved)) select.value = saved;
  select.addEventListener("change", () =>
    location.replace(`#${new URLSearchParams({ ...Object.fromEntries(choices()), [select.id]: select.value })}`));
}

const applyTheme = () => (document.documentElement.dataset.theme = theme.value);

[theme, period].forEach(remember);
theme.addEventListener("change", applyTheme);
pause.addEventListener("click", () => pause.setAttribute("aria-pressed", !isPaused()));
applyTheme();
poll();
