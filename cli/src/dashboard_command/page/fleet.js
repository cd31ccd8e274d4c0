// The panels of events, and of quotas, the trash and backups.

import { bar, bytes, clock, count, duration, el, muted, name, pill, plural, show, table } from "./text.js";

/** Most quotas that are listed, fullest first. */
const QUOTAS_MAX = 50;
const UNKNOWN = "The leader does not tell; it may need an upgrade.";

export function events({ fleet, time }) {
  if (!fleet?.events) return show("events", muted(UNKNOWN));
  if (fleet.events.length === 0) return show("events", muted("Nothing has been recorded."));
  const day = (seconds) => new Date(seconds * 1000).toLocaleDateString("sv-SE");
  const when = (seconds) => (day(seconds) === day(time) ? clock(seconds) : `${day(seconds)} ${clock(seconds)}`);
  const row = (event) => [muted(when(event.time)), pill(event.is_warning ? "warning" : "idle", event.kind), name(event.text)];
  show("events", table(["Time", "Kind", "Event"], 3, fleet.events.toReversed().map(row)));
}

export function usage({ fleet, time }) {
  if (!fleet?.usage) return show("usage", muted(UNKNOWN));
  const { quotas, has_more_quotas: hasMore, trash, last_backup: lastBackup } = fleet.usage;
  const share = (quota) => Math.max(quota.bytes / (quota.limits.bytes ?? Infinity), quota.inodes / (quota.limits.inodes ?? Infinity));
  const of = (used, limit, format) => (limit === null ? format(used) : `${format(used)} of ${format(limit)}`);
  const row = (quota) => [
    name(quota.path),
    bar(share(quota) >= 1 ? "error" : share(quota) >= 0.85 ? "warning" : "ok", share(quota)),
    of(quota.bytes, quota.limits.bytes, bytes),
    of(quota.inodes, quota.limits.inodes, count),
  ];
  const listed = quotas.toSorted((a, b) => share(b) - share(a)).slice(0, QUOTAS_MAX);
  const age = lastBackup === null ? "none is known" : `${duration(Math.max(0, Math.round(time - lastBackup)))} ago`;
  show(
    "usage",
    el("p", el("b", "Trash: "), trash ? `${bytes(trash.bytes)} in ${plural(trash.entries, "name")}` : "being counted"),
    el("p", el("b", "Last scheduled backup: "), age),
    listed.length > 0 ? table(["Quota", "", "Size", "Inodes"], 2, listed.map(row)) : el("p.muted.note", "No directory has a quota."),
    (hasMore || listed.length < quotas.length) && el("p.muted.note", "There are more; 'zabfs quota list' shows all."),
  );
}
