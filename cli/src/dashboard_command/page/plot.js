// Line plots of the last minutes, as SVG.

import { UNKNOWN, duration, el } from "./text.js";

const [HEIGHT, LEFT, TOP, BOTTOM] = [140, 64, 8, 20];
/** Seconds shown: the shortest span that holds the history. */
const SPANS = [60, 120, 300];
/** Points that are further apart, in seconds, are not joined: samples are missing. */
const GAP = 3.5;

function svg(tag, attributes, text = "") {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  Object.entries(attributes).forEach(([key, value]) => node.setAttribute(key, value));
  node.textContent = text;
  return node;
}

/** An axis from zero with round ticks, in powers of `base`: 1024 for bytes. */
export const linear = (base, least) => (values) => {
  const most = Math.max(least, ...values);
  const unit = base ** Math.floor(Math.log(most / 4) / Math.log(base));
  const step = unit * [1, 2, 5, 10, 20, 50, 100, 200, 256, 512, 1024].find((factor) => factor * unit * 4 >= most);
  const ticks = Array.from({ length: Math.ceil(most / step) + 1 }, (_, at) => at * step);
  return { ticks, share: (value) => value / ticks.at(-1) };
};

/** An axis of decades, for latencies. */
export function logarithmic(values) {
  const low = Math.floor(Math.log10(Math.min(0.001, ...values.filter((value) => value > 0))));
  const high = Math.ceil(Math.log10(Math.max(0.1, ...values)));
  const ticks = Array.from({ length: high - low + 1 }, (_, at) => 10 ** (low + at));
  return { ticks, share: (value) => Math.max(0, (Math.log10(value) - low) / (high - low)) };
}

/** Splits points into runs without a gap or a missing value. */
function runs(points, value) {
  const found = [];
  points.forEach((point, at) => {
    if (value(point) === null) return;
    const before = points[at - 1];
    if (!before || value(before) === null || point.time - before.time > GAP) found.push([]);
    found.at(-1).push(point);
  });
  return found;
}

/** Returns the function that draws the history of the cluster's part into element `id`. `series` maps names to one of a point's rates. */
export function plot(id, { series, axis, format, filled }) {
  const box = document.getElementById(id);
  const curves = Object.entries(series).map(([kind, of]) => [kind, (point) => point.rates && of(point.rates)]);
  let [last, pointer] = [null, null];

  function draw(cluster) {
    last = cluster;
    const [history, now] = [cluster.value.history, cluster.value.time + cluster.age];
    const width = box.clientWidth;
    const span = SPANS.find((seconds) => now - (history[0]?.time ?? now) <= seconds) ?? SPANS.at(-1);
    const points = history.filter((point) => now - point.time <= span);
    const all = curves.flatMap(([, value]) => points.map(value));
    const { ticks, share } = axis(all.filter((value) => value !== null));
    const x = (time) => width - 1 - ((now - time) / span) * (width - 1 - LEFT);
    const y = (value) => HEIGHT - BOTTOM - share(value) * (HEIGHT - BOTTOM - TOP);

    const image = svg("svg", { role: "img", "aria-label": `${id} in the last ${span} seconds` });
    for (const tick of ticks) {
      image.append(svg("line", { x1: LEFT, x2: width, y1: y(tick), y2: y(tick) }));
      image.append(svg("text", { x: LEFT - 7, y: y(tick) + 4, "text-anchor": "end" }, format(tick)));
    }
    image.append(svg("text", { x: LEFT, y: HEIGHT - 3 }, `${span / 60} min ago`));
    image.append(svg("text", { x: width, y: HEIGHT - 3, "text-anchor": "end" }, "now"));
    for (const [kind, value] of curves) {
      for (const run of runs(points, value)) {
        const path = `M${run.map((point) => `${x(point.time).toFixed(1)},${y(value(point)).toFixed(1)}`).join("L")}`;
        if (filled) image.append(svg("path", { class: `area ${kind}`, d: `${path}V${y(0)}H${x(run[0].time)}Z` }));
        // The empty segment makes a single point visible.
        image.append(svg("path", { class: `curve ${kind}`, d: `${path}h0` }));
      }
    }

    const distance = (point) => Math.abs(x(point.time) - pointer);
    const pointed = pointer === null ? null : points.toSorted((a, b) => distance(a) - distance(b))[0];
    if (pointed) {
      const at = x(pointed.time);
      image.append(svg("line", { class: "cursor", x1: at, x2: at, y1: TOP, y2: HEIGHT - BOTTOM }));
      const label = `${duration(Math.round(now - pointed.time))} ago`;
      image.append(svg("text", { x: (LEFT + width) / 2, y: HEIGHT - 3, "text-anchor": "middle" }, label));
    }
    const shown = pointed ?? (cluster.isOutdated ? null : history.at(-1));
    // Without requests there is no latency.
    const text = (value) => (value === null ? "–" : format(value));
    const entry = ([kind, value]) => el(`li.${kind}`, `${kind} `, el("b", shown?.rates ? text(value(shown)) : UNKNOWN));
    box.replaceChildren(el("ul.legend", curves.map(entry)), image);
  }

  const point = (at) => {
    pointer = at;
    if (last) draw(last);
  };
  box.addEventListener("pointermove", (event) => point(event.clientX - box.getBoundingClientRect().left));
  box.addEventListener("pointercancel", () => point(null));
  box.addEventListener("pointerleave", () => point(null));
  return draw;
}
