// Polls state.json and draws it. What is no longer current turns gray.

import { cold } from "./cold.js";
import * as fleet from "./fleet.js";
import { groups } from "./groups.js";
import * as panels from "./panels.js";
import { linear, logarithmic, plot } from "./plot.js";
import { clock, count, latency, rate, show } from "./text.js";

const POLL_MS = 1000;
const TIMEOUT_MS = 10000;

const byKind = (field) => Object.fromEntries(["read", "write", "metadata"].map((kind) => [kind, (point) => point[kind][field]]));
const plots = [
  plot("throughput", {
    series: { read: (point) => point.read_bytes, write: (point) => point.written_bytes },
    axis: linear(1024, 4 * 1024 ** 2),
    format: rate,
    filled: true,
  }),
  plot("requests", { series: byKind("count"), axis: linear(10, 20), format: count, filled: true }),
  plot("latency", { series: byKind("p99"), axis: logarithmic, format: latency }),
];

function verdict(tone, text) {
  document.getElementById("verdict").className = `pill ${tone}`;
  show("verdict", text);
  document.title = `${text} · zabfs`;
}

function draw(state) {
  if (state.problems.length === 0) verdict("ok", "Healthy");
  else if (state.problems[0].severity === "error") verdict("error", "Critical");
  else verdict("warning", "Degraded");
  panels.problems(state);
  document.getElementById("panels").classList.toggle("outdated", !state.status);
  if (!state.status) return;
  show("cluster", `cluster ${state.status.cluster.slice(0, 8)}`);
  show("updated", `updated ${clock(state.time)}`);
  plots.forEach((drawPlot) => drawPlot(state.history, state.time));
  [panels.figures, panels.quorum, panels.recovery, panels.tree, groups, cold, fleet.events, fleet.usage, panels.zookeeper, panels.snapshots, panels.sessions, panels.locks].forEach((panel) => panel(state));
}

async function fetchState() {
  try {
    return await (await fetch("state.json", { signal: AbortSignal.timeout(TIMEOUT_MS) })).json();
  } catch {
    verdict("idle", "Disconnected");
    panels.problems({ problems: [{ severity: "idle", text: "the dashboard process does not answer", detail: "The cluster may be fine." }] });
    document.getElementById("panels").classList.add("outdated");
    return null;
  }
}

async function poll() {
  const state = await fetchState();
  setTimeout(poll, POLL_MS);
  if (state) draw(state);
}

poll();
