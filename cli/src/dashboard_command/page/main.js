// Draws the parts of state.json. An outdated part turns gray, and an unknown panel gives the reason.

import { cold } from "./cold.js";
import { events, snapshots, usage } from "./fleet.js";
import { groups, showSelectedGroup } from "./groups.js";
import { figures, locks, problems, quorum, recovery, sessions, tree, zookeeper } from "./panels.js";
import { linear, logarithmic, plot } from "./plot.js";
import { isDisconnected, part, poll } from "./state.js";
import { count, duration, latency, muted, name, rate, show } from "./text.js";

/** How often the ages are checked. */
const TICK_MS = 250;

/**
 * The panels of each part, by the key of their contents and the id of their element. Each is given its contents and the
 * values of the parts, and returns the element's children, or null to hide its section.
 */
const PANELS = {
  cluster: { quorum, recovery, tree, groups, zookeeper, cold, sessions, locks },
  fleet: { events, usage, snapshots },
};

const byKind = (field) => Object.fromEntries(["read", "write", "metadata"].map((kind) => [kind, (rates) => rates[kind][field]]));
const plots = [
  plot("throughput", {
    series: { read: (rates) => rates.read_bytes, write: (rates) => rates.written_bytes },
    axis: linear(1024, 4 * 1024 ** 2),
    format: rate,
    filled: true,
  }),
  plot("requests", { series: byKind("count"), axis: linear(10, 20), format: count, filled: true }),
  plot("latency", { series: byKind("p99"), axis: logarithmic, format: latency }),
];

const sectionOf = (id) => document.getElementById(id).closest("section");
const oldness = ({ age }) => `${duration(Math.floor(age))} old`;
const notice = (text, detail) => [{ severity: "idle", text, detail }];

/** The tone and text of the verdict, and the problems behind it. */
function judge(cluster) {
  if (isDisconnected() && (!cluster || cluster.isOutdated)) {
    return ["idle", "Disconnected", notice("the dashboard process does not answer", "The cluster may be fine.")];
  }
  if (!cluster) return ["idle", "Connecting", []];
  if (cluster.isOutdated) {
    return ["idle", "Outdated", notice("there is no current sample of the cluster", "The gray figures may have changed.")];
  }
  const { problems: found, unreported } = cluster.value;
  const whose = unreported.length === 1 ? `data server ${unreported[0]} has` : `${unreported.length} data servers have`;
  const gaps = unreported.length > 0 ? notice(`${whose} not reported to the leader yet`, "Problems may be missing here.") : [];
  if (found.length === 0) return gaps.length > 0 ? ["idle", "Unknown", gaps] : ["ok", "Healthy", []];
  return [found[0].severity, found[0].severity === "error" ? "Critical" : "Degraded", [...found, ...gaps]];
}

function showTitle(verdict) {
  const title = `${verdict} · zabfs`;
  if (document.title !== title) document.title = title;
}

/** Shows all that changes as the parts grow older. */
function drawAges() {
  const [cluster, fleet] = [part("cluster"), part("fleet")];
  const [tone, verdict, found] = judge(cluster);
  document.getElementById("verdict").className = `pill ${tone}`;
  show("verdict", verdict);
  showTitle(verdict);
  show("problems", problems(found));
  const isLive = Boolean(cluster?.value.id) && !cluster.isOutdated;
  show("updated", cluster?.isOutdated ? oldness(cluster) : isLive && "live");
  document.getElementById("panels").classList.toggle("outdated", !isLive);
  for (const id of Object.keys(PANELS.fleet)) {
    sectionOf(id).classList.toggle("outdated", Boolean(fleet?.isOutdated));
    sectionOf(id).querySelector("h2").dataset.age = fleet?.isOutdated ? oldness(fleet) : "";
  }
  if (cluster?.isOutdated) plots.forEach((drawPlot) => drawPlot(cluster));
}

/** The children of a panel whose `contents` are `{ Ok }` or `{ Err }`. */
function fill(panel, contents, values) {
  if ("Err" in contents) return muted("Unknown: ", name(contents.Err.replace(/\.$/, "")), ".");
  try {
    return panel(contents.Ok, values);
  } catch (error) {
    // The panel's previous contents would pass for current.
    reportError(error);
    return fill(panel, { Err: "the page cannot draw this; reload it" });
  }
}

function draw() {
  drawAges();
  const [cluster, fleet] = [part("cluster"), part("fleet")];
  if (!cluster) return;
  const values = { cluster: cluster.value, fleet: fleet?.isOutdated ? null : fleet?.value };
  const missing = { Err: cluster.value.reason ?? "the leader has not answered yet" };
  show("cluster", cluster.value.id ? `cluster ${cluster.value.id.slice(0, 8)}` : null);
  show("figures", fill(figures, { Ok: cluster.value }));
  plots.forEach((drawPlot) => drawPlot(cluster));
  for (const [source, panels] of Object.entries(PANELS)) {
    for (const [id, panel] of Object.entries(panels)) {
      const children = fill(panel, part(source)?.value[id] ?? missing, values);
      sectionOf(id).hidden = children === null;
      show(id, children);
    }
  }
  showSelectedGroup(cluster.value.groups?.Ok);
}

setInterval(drawAges, TICK_MS);
// Timers are slow in a hidden tab, and stop in a frozen one, whose title stays visible.
document.addEventListener("visibilitychange", drawAges);
document.addEventListener("resume", drawAges);
document.addEventListener("freeze", () => showTitle("Paused"));
poll(draw);
