// The panel of erasure-coded and compressed data.

import { bytes, count, el, muted, name, pill, plural, show, table } from "./text.js";

const TROUBLES = { lost: "error", unavailable: "error", degraded: "warning", misplaced: "idle" };

function state(pool) {
  const troubles = Object.entries(TROUBLES).filter(([key]) => pool[key] > 0);
  const pills = troubles.map(([key, level]) => pill(level, `${bytes(pool[key])} ${key}`));
  if (pool.uncounted_groups > 0) pills.push(pill("idle", "counting"));
  return pills.length > 0 ? el("span", ...pills.map((one) => [one, " "])) : pill("ok", "clean");
}

export function cold({ cold: pools, stale, status }) {
  if (stale || !pools) return show("cold", muted("Unknown without a leader."));
  document.getElementById("cold-panel").hidden = Object.keys(pools).length === 0;
  const row = ([label, pool]) => {
    const form = [pool.erasure, pool.compression].filter((part) => part !== "off");
    const domain = status.pools.find((one) => one.name === label)?.failure_domain ?? "host";
    return [
      name(label),
      pool.erasure === null ? muted("unknown") : form.join(", ") || "off",
      state(pool),
      pool.spare_disks === null ? muted("–") : `${plural(pool.spare_domains, domain)} or ${plural(pool.spare_disks, "disk")}`,
      `${bytes(pool.coded)} of ${bytes(pool.coded + pool.replicated)}`,
      bytes(pool.saved),
      count(pool.queued),
    ];
  };
  const head = ["Pool", "Code", "State", "Worst stripe can lose", "Coded", "Saved", "Queued chunks"];
  show("cold", table(head, 4, Object.entries(pools).map(row)));
}
