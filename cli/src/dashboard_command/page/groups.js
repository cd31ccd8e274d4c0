// The map of placement groups: one square each, on a canvas because a pool can have thousands.

import { bytes, count, el, muted, name, show } from "./text.js";

/** The side of a square with its gap, in pixels. */
const [PITCH_MIN, PITCH_MAX] = [4, 20];
/** What all maps together should fit into. */
const HEIGHT = 150;

/** The group that was last pointed at or tapped, as `{ id, seed }` of its pool and itself. */
let selected = null;

export function tone(state) {
  if (state === "active+clean") return "ok";
  if (state === "unknown" || state === "creating") return "idle";
  if (!state.startsWith("active") && !state.startsWith("peering")) return "error";
  return /recovering|splitting|peering/.test(state) && !state.includes("degraded") ? "busy" : "warning";
}

function describe(pool, [, state, primary, inSync, learners]) {
  if (!inSync) return ` is ${pool.states[state]}.`;
  const replicas = inSync.map((server) => (server === primary ? `${server} (primary)` : server)).join(", ");
  const copying = learners.length > 0 ? ` Being copied to ${learners.join(", ")}.` : "";
  return ` is ${pool.states[state]}. Replicas on data servers: ${replicas || "none"}.${copying}`;
}

/** Describes the selected group as it is in `pools`, which may be unknown. */
export function showSelectedGroup(pools) {
  if (!selected) return;
  const pool = pools?.find(({ id }) => id === selected.id);
  const group = pool?.groups.find(([seed]) => seed === selected.seed);
  const absence = pools ? " no longer exists." : " is unknown.";
  show("group", el("b", `${selected.id}.${selected.seed.toString(16)}`), group ? describe(pool, group) : absence);
}

function map(pool, width, wantedPitch, onSelect) {
  const columns = Math.max(1, Math.floor(width / wantedPitch));
  const pitch = width / columns;
  const [canvas, ratio] = [el("canvas"), window.devicePixelRatio];
  canvas.width = width * ratio;
  canvas.height = Math.ceil(pool.groups.length / columns) * pitch * ratio;
  const [context, style] = [canvas.getContext("2d"), getComputedStyle(document.body)];
  const colors = pool.states.map((state) => style.getPropertyValue(`--${tone(state)}-fill`));
  const side = pitch - Math.max(1, pitch / 8);
  context.scale(ratio, ratio);
  pool.groups.forEach(([, state], at) => {
    context.fillStyle = colors[state];
    context.beginPath();
    context.roundRect((at % columns) * pitch, Math.floor(at / columns) * pitch, side, side, side / 6);
    context.fill();
  });
  const select = ({ offsetX, offsetY }) => {
    const group = pool.groups[Math.floor(offsetY / pitch) * columns + Math.floor(offsetX / pitch)];
    if (!group) return;
    selected = { id: pool.id, seed: group[0] };
    onSelect();
  };
  canvas.addEventListener("pointermove", select);
  // A click would be lost if the canvas were replaced during the tap.
  canvas.addEventListener("pointerdown", select);
  return canvas;
}

export function groups(pools, { cluster }) {
  const width = document.getElementById("groups").clientWidth;
  const total = pools.reduce((all, pool) => all + pool.groups.length, 1);
  const pitch = Math.min(Math.max(Math.sqrt((width * HEIGHT) / total), PITCH_MIN), PITCH_MAX);
  const section = (pool) => {
    const space = cluster.pools?.find(({ id }) => id === pool.id);
    const entry = (state, index) =>
      el(`li.${tone(state)}`, el("b", count(pool.groups.filter((group) => group[1] === index).length)), ` ${state}`);
    return el(
      "div.pool",
      el("p", el("b", name(pool.name)), muted(` · ${pool.size}× replicated`)),
      el("p.muted", `Stored: ${bytes(space?.stored)} · available: ${bytes(space?.available)}`),
      map(pool, width, pitch, () => showSelectedGroup(pools)),
      el("ul.legend", pool.states.map(entry)),
    );
  };
  return pools.length > 0 ? pools.map(section) : muted("There is no pool yet.");
}
