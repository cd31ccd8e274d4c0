// The map of placement groups: one square each, on a canvas because a pool can have thousands.

import { bytes, count, el, muted, name, show } from "./text.js";

/** The side of a square with its gap, in pixels. */
const [PITCH_MIN, PITCH_MAX] = [4, 20];
/** What all maps together should fit into. */
const HEIGHT = 150;

export function tone(state) {
  if (state === "active+clean") return "ok";
  if (state === "unknown" || state === "creating") return "idle";
  if (!state.startsWith("active") && !state.startsWith("peering")) return "error";
  return /recovering|splitting|peering/.test(state) && !state.includes("degraded") ? "busy" : "warning";
}

function describe(pool, [seed, state, primary, inSync, learners]) {
  const replicas = inSync.map((server) => (server === primary ? `${server} (primary)` : server)).join(", ");
  return [
    el("b", `${pool.id}.${seed.toString(16)}`),
    ` is ${pool.states[state]}. Replicas on data servers: ${replicas || "none"}.`,
    learners.length > 0 && ` Being copied to ${learners.join(", ")}.`,
  ];
}

function map(pool, width, wantedPitch) {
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
  canvas.addEventListener("pointermove", ({ offsetX, offsetY }) => {
    const group = pool.groups[Math.floor(offsetY / pitch) * columns + Math.floor(offsetX / pitch)];
    if (group) show("group", describe(pool, group));
  });
  return canvas;
}

export function groups({ pools, status }) {
  const box = document.getElementById("groups");
  const total = pools.reduce((all, pool) => all + pool.groups.length, 1);
  const pitch = Math.min(Math.max(Math.sqrt((box.clientWidth * HEIGHT) / total), PITCH_MIN), PITCH_MAX);
  const section = (pool) => {
    const stored = status.pools.find(({ id }) => id === pool.id)?.bytes ?? 0;
    const entry = (state, index) =>
      el(`li.${tone(state)}`, el("b", count(pool.groups.filter((group) => group[1] === index).length)), ` ${state}`);
    return el(
      "div.pool",
      el("p", el("b", name(pool.name)), muted(` · ${pool.size}× replicated · ${bytes(stored)}`)),
      map(pool, box.clientWidth, pitch),
      el("ul.legend", pool.states.map(entry)),
    );
  };
  box.replaceChildren(...(pools.length > 0 ? pools.map(section) : [muted("No leader has sent the cluster map.")]));
}
