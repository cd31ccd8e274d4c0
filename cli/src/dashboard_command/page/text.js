// Building elements, and formatting numbers. Strings only ever become text nodes. A missing figure is never a zero.

export const UNKNOWN = "unknown";

const isKnown = (value) => value !== null && value !== undefined && !Number.isNaN(value);

/** Makes a formatter that shows a missing figure as unknown. */
export const formatter = (format) => (value) => (isKnown(value) ? format(value) : UNKNOWN);

/** An element; `tag` may have classes, as in "td.number". Children that are null or false are left out. */
export function el(tag, ...children) {
  const [name, ...classes] = tag.split(".");
  const node = document.createElement(name);
  node.className = classes.join(" ");
  node.append(...children.flat(Infinity).filter((child) => child !== null && child !== false));
  return node;
}

/** Replaces the children of an element unless they are the same, so that selected text stays selected. */
export function show(id, ...children) {
  const node = document.getElementById(id);
  const next = el("div", ...children);
  const differs = (child, at) => !child.isEqualNode(node.childNodes[at]);
  // Canvases compare equal whatever they show.
  if (next.childNodes.length !== node.childNodes.length || [...next.childNodes].some(differs) || next.querySelector("canvas")) {
    node.replaceChildren(...next.childNodes);
  }
}

export const pill = (tone, text) => el(`span.pill.${tone}`, text);
export const name = (text) => el("span.name", text);
export const muted = (...children) => el("span.muted", ...children);
export const count = formatter((value) => Math.round(value).toLocaleString("en-US"));
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const outOf = (some, all, format = count) => (isKnown(some) && isKnown(all) ? `${format(some)} of ${format(all)}` : UNKNOWN);
export const percent = formatter((share) => `${Math.round(100 * share)}%`);

/** A sum, which is unknown if one of its terms is. */
export function sum(items, of = (item) => item) {
  const terms = items?.map(of);
  return terms?.every(isKnown) ? terms.reduce((total, term) => total + term, 0) : null;
}

const short = (value) => String(value >= 100 ? Math.round(value) : Number(value.toFixed(1)));

export const bytes = formatter((value) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${short(value / 1024 ** power)} ${units[power]}`;
});

export const rate = formatter((value) => `${bytes(value)}/s`);

export const latency = formatter((seconds) => {
  if (seconds < 0.0009995) return `${short(seconds * 1e6)} µs`;
  return seconds < 0.9995 ? `${short(seconds * 1e3)} ms` : `${short(seconds)} s`;
});

export const duration = formatter((seconds) => {
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${seconds % 60} s`;
  return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
});

export function bar(tone, share) {
  const filled = el("div");
  filled.style.width = `${(100 * Math.min(share ?? 0, 1)).toFixed(1)}%`;
  return el(`div.bar.${tone}`, filled);
}

/** A table whose columns from `firstNumber` on are right-aligned. */
export function table(headings, firstNumber, rows) {
  const row = (tag, cells) => el("tr", cells.map((cell, at) => el(at < firstNumber ? tag : `${tag}.number`, cell)));
  return el("table", row("th", headings), rows.map((cells) => row("td", cells)));
}

/** A table that is too wide for a narrow panel. There its rows wrap, and each cell is labelled with its heading. */
export function wideTable(headings, firstNumber, rows) {
  const node = table(headings, firstNumber, rows);
  node.classList.add("wide");
  node.querySelectorAll("td").forEach((cell) => (cell.dataset.label = headings[cell.cellIndex]));
  return node;
}
