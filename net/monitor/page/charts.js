// The charts. They share one cursor, which follows the pointer or the arrow keys.

import { hasReplication } from "./cluster.js";
import { clock, element, muted, show } from "./render.js";
import { bytes, count, micros, percent } from "./units.js";

/** `lines` maps figures to their labels. The y axis extends at least to `least`. */
const CHARTS = [
  { title: "Requests per second", format: count, least: 10, lines: { reads: "reads", writes: "writes" } },
  { title: "Hit ratio", format: percent, least: 1, lines: { hit_ratio: "hits of all reads" } },
  {
    title: "Latency in the node", format: micros, least: 100, isLogarithmic: true,
    lines: { p50_us: "median", p99_us: "p99", p999_us: "p99.9" },
  },
  { title: "Memory", format: bytes, least: 1024, lines: { memory_bytes: "used", limit_bytes: "limit" } },
  { title: "Replication lag", format: micros, least: 10000, lines: { lag_us: "slowest replica" } },
  { title: "Evictions and errors per second", format: count, least: 10, lines: { evictions: "evictions", errors: "errors" } },
];
const SPECIAL_STYLES = { limit_bytes: "neutral dashed", errors: "critical dashed" };
/** In pixels: the space for the labels of the axes, and the height of the curves. */
const [LEFT, BELOW, HEIGHT] = [58, 18, 84];
/** The x axis spans at least this many steps, so a shorter history leaves part of it empty. */
const STEPS_MIN = 30;
const KEY_STEPS = {
  ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1, PageDown: -30, PageUp: 30, Home: -Infinity, End: Infinity,
};

const container = document.getElementById("charts");
/** Objects with a time and all figures, oldest first. */
let samples = [];
let step = 1;
let shownCharts = CHARTS;
let warnings = [];
let width = 0;
/** The time of the cursor. null: the charts show the latest values. */
let cursor = null;

/** The time of the newest sample. */
export const latestTime = () => samples.at(-1)?.time ?? 0;

/** Adds the samples of an overview, which replace those after the time `after`. */
export function showCharts(overview, after) {
  const { charts, events } = overview;
  if (after > 0 && charts.times.length === 0) return;
  const figures = Object.entries(charts.values);
  const added = charts.times.map((time, at) =>
    ({ time, ...Object.fromEntries(figures.map(([name, values]) => [name, values[at]])) }));
  const oldest = charts.times.at(-1) - charts.seconds;
  samples = [...samples.filter(({ time }) => time > oldest && time <= after), ...added];
  step = charts.step;
  shownCharts = CHARTS.filter(({ lines }) => !lines.lag_us || hasReplication(overview));
  warnings = events.filter((event) => event.notice.severity !== "normal");
  draw();
}

function draw() {
  show("charts", shownCharts.map(card));
  const available = container.querySelector(".plot").clientWidth;
  if (available !== width) {
    width = available;
    show("charts", shownCharts.map(card));
  }
}

const shownSeconds = () => Math.max(latestTime() - (samples[0]?.time ?? 0), STEPS_MIN * step);
const xOf = (time) => width - ((latestTime() - time) / shownSeconds()) * (width - LEFT);
const styleOf = (name, at) => SPECIAL_STYLES[name] ?? `color-${at}`;
const cursorIndex = () => Math.max(0, samples.findLastIndex(({ time }) => time <= (cursor ?? Infinity) + step / 2));

function card(chart) {
  const sample = samples[cursorIndex()] ?? { time: 0 };
  const lines = Object.entries(chart.lines);
  const legend = lines.map(([name, label], at) => element("div", {},
    element("dt", { class: `muted swatch ${styleOf(name, at)}` }, label),
    element("dd", {}, chart.format(sample[name]))));
  const spoken = lines.map(([name, label]) => `${label} ${chart.format(sample[name])}`);
  const slider = {
    "class": "plot",
    "tabindex": 0,
    "role": "slider",
    "aria-label": `${chart.title} over time`,
    "aria-valuemin": samples[0]?.time ?? 0,
    "aria-valuemax": latestTime(),
    "aria-valuenow": sample.time,
    "aria-valuetext": `${clock(sample.time)}: ${spoken.join(", ")}`,
  };
  const size = { "width": "100%", "height": HEIGHT + BELOW, "aria-hidden": true };
  return element("div", { class: "card" },
    element("div", { class: "spread" }, element("h3", {}, chart.title), cursor != null && muted(clock(sample.time))),
    element("dl", { class: "legend" }, legend),
    element("div", slider, element("svg", size, samples.length > 0 && width > 0 && plot(chart, sample))));
}

/** Returns the y axis: the three values with a grid line, and a function from a value to its y coordinate. */
function axis(chart, values) {
  const most = Math.max(chart.least, ...values);
  if (!chart.isLogarithmic) {
    const top = chart.format === bytes ? most : roundUp(most);
    return { ticks: [0, top / 2, top], yOf: (value) => HEIGHT * (1 - value / top) };
  }
  const top = Math.ceil(Math.log10(most));
  const decades = Math.max(1, Math.ceil((top - Math.log10(Math.min(most, ...values))) / 2));
  const yOf = (value) => (HEIGHT * (top - Math.log10(value))) / (2 * decades);
  return { ticks: [2, 1, 0].map((below) => 10 ** (top - below * decades)), yOf };
}

function plot(chart, selected) {
  const names = Object.keys(chart.lines);
  const { ticks, yOf } = axis(chart, names.flatMap((name) => samples.flatMap((sample) => sample[name] ?? [])));
  const grid = ticks.map((value) => [
    element("line", { x1: LEFT, x2: width, y1: yOf(value), y2: yOf(value) }),
    element("text", { "x": LEFT - 6, "y": yOf(value) + 4, "text-anchor": "end" }, chart.format(value)),
  ]);
  const curves = names.map((name, at) => runs(name).map((run) => {
    const d = `M${run.map((sample) => [xOf(sample.time).toFixed(1), yOf(sample[name]).toFixed(1)]).join(" ")}h0`;
    return [
      at === 0 && element("path", { class: "area color-0", d: `${d}V${HEIGHT}H${xOf(run[0].time)}` }),
      element("path", { class: `curve ${styleOf(name, at)}`, d }),
    ];
  }));
  const marks = warnings.map((event) => verticalLine(event.millis / 1000, `event ${event.notice.severity}`));
  return [grid, curves.reverse(), timeLabels(), marks, cursor != null && verticalLine(selected.time, "cursor")];
}

/** Splits the samples into contiguous runs, so that missing values appear as gaps in the curve. */
function runs(name) {
  const all = [];
  for (const sample of samples.filter((sample) => sample[name] != null)) {
    if (all.at(-1)?.at(-1).time === sample.time - step) all.at(-1).push(sample);
    else all.push([sample]);
  }
  return all;
}

function verticalLine(time, classes) {
  const x = xOf(time);
  return x >= LEFT && x <= width && element("line", { class: classes, x1: x, x2: x, y2: HEIGHT });
}

function timeLabels() {
  const every = [15, 30, 60, 120, 300, 600].find((seconds) => shownSeconds() / seconds <= 5) ?? 900;
  const times = [0, 1, 2, 3, 4].map((back) => (Math.floor(latestTime() / every) - back) * every);
  return times.filter((time) => xOf(time) > LEFT + 12 && xOf(time) < width - 16).map((time) =>
    element("text", { "x": xOf(time), "y": HEIGHT + BELOW - 2, "text-anchor": "middle" },
      clock(time).slice(0, every < 60 ? 8 : 5)));
}

function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= value);
}

function moveCursor(time) {
  if (time === cursor) return;
  cursor = time;
  draw();
}

function followPointer({ target, clientX }) {
  const right = target.closest(".plot")?.getBoundingClientRect().right;
  moveCursor(right ? Math.round(latestTime() - ((right - clientX) / (width - LEFT)) * shownSeconds()) : null);
}

container.addEventListener("pointerdown", followPointer);
container.addEventListener("pointermove", followPointer);
container.addEventListener("pointerleave", () => moveCursor(null));
// Without a cursor, a screen reader would announce new values every second.
container.addEventListener("focusin", () => moveCursor(cursor ?? latestTime()));
container.addEventListener("focusout", ({ relatedTarget }) => container.contains(relatedTarget) || moveCursor(null));
container.addEventListener("keydown", (event) => {
  if (event.key === "Escape") moveCursor(null);
  if (!(event.key in KEY_STEPS) || event.altKey) return;
  event.preventDefault();
  moveCursor(samples[Math.max(0, cursorIndex() + KEY_STEPS[event.key])]?.time ?? latestTime());
});
addEventListener("resize", draw);
