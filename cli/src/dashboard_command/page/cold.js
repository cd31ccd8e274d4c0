// The panel of erasure-coded and compressed data.

import { UNKNOWN, bytes, count, el, muted, name, outOf, pill, plural, sum, wideTable } from "./text.js";

const TROUBLES = { lost: "error", unavailable: "error", degraded: "warning", misplaced: "idle" };

function state(pool) {
  const troubles = Object.entries(TROUBLES).filter(([key]) => pool[key] > 0);
  const pills = troubles.map(([key, level]) => pill(level, `${bytes(pool[key])} ${key}`));
  if (pool.coded === null) pills.push(pill("idle", "counting"));
  return pills.length > 0 ? el("span", ...pills.map((one) => [one, " "])) : pill("ok", "clean");
}

function spare(pool) {
  if (pool.spare_disks === null) return muted(pool.coded === null ? UNKNOWN : "–");
  return `${plural(pool.spare_domains, pool.domain ?? "domain")} or ${plural(pool.spare_disks, "disk")}`;
}

export function cold(pools) {
  if (pools.length === 0) return null;
  const row = (pool) => [
    name(pool.name),
    pool.erasure === null ? muted(UNKNOWN) : [pool.erasure, pool.compression].filter((part) => part !== "off").join(", ") || "off",
    state(pool),
    spare(pool),
    outOf(pool.coded, sum([pool.coded, pool.replicated]), bytes),
    bytes(pool.saved),
    count(pool.queued),
  ];
  return wideTable(["Pool", "Code", "State", "Worst stripe can lose", "Coded", "Saved", "Queued chunks"], 4, pools.map(row));
}
