// The panels of events, of quotas, the trash and backups, and of snapshots.

import { bar, bytes, count, duration, el, muted, name, outOf, pill, plural, sum, table, wideTable } from "./text.js";

/** Most quotas that are listed, fullest first. */
const QUOTAS_MAX = 50;

/** The time since `time`. Both are by the leader's clock, from which the dashboard's and the browser's may differ. */
const since = (time, { now }) => duration(Math.max(0, now - time));

export function events(all, { cluster }) {
  if (all.length === 0) return muted("Nothing has been recorded.");
  const day = (seconds) => new Date(seconds * 1000).toLocaleDateString("sv-SE");
  const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("en-GB");
  const when = (seconds) => (day(seconds) === day(cluster.now) ? clock(seconds) : `${day(seconds)} ${clock(seconds)}`);
  const row = (event) => [muted(when(event.time)), pill(event.is_warning ? "warning" : "idle", event.kind), name(event.text)];
  return table(["Time", "Kind", "Event"], 3, all.toReversed().map(row));
}

export function usage({ quotas, has_more_quotas: hasMore, trash, last_backup: lastBackup }, { cluster }) {
  const share = (quota) => Math.max(quota.bytes / (quota.limits.bytes ?? Infinity), quota.inodes / (quota.limits.inodes ?? Infinity));
  const of = (used, limit, format) => (limit === null ? format(used) : outOf(used, limit, format));
  const row = (quota) => [
    name(quota.path),
    bar(share(quota) >= 1 ? "error" : share(quota) >= 0.85 ? "warning" : "ok", share(quota)),
    of(quota.bytes, quota.limits.bytes, bytes),
    of(quota.inodes, quota.limits.inodes, count),
  ];
  const listed = quotas.toSorted((a, b) => share(b) - share(a)).slice(0, QUOTAS_MAX);
  return [
    el("p", el("b", "Trash: "), trash ? `${bytes(trash.bytes)} in ${plural(trash.entries, "name")}` : "being counted"),
    el("p", el("b", "Last scheduled backup: "), lastBackup === null ? "none is known" : `${since(lastBackup, cluster)} ago`),
    listed.length > 0 ? wideTable(["Quota", "", "Size", "Inodes"], 2, listed.map(row)) : el("p.muted.note", "No directory has a quota."),
    (hasMore || listed.length < quotas.length) && el("p.muted.note", "There are more; 'zabfs quota list' shows all."),
  ];
}

export function snapshots(all, { cluster }) {
  if (all.directories.length + all.deleting === 0) return null;
  const row = ({ path, is_removed: isRemoved, keep, missed, count: number, newest }) => [
    el("span", name(path), isRemoved && [" ", pill("idle", "removed")]),
    el("span", keep === "none" ? muted("–") : keep, ...missed.map((period) => [" ", pill("warning", `${period} missed`)])),
    newest ? name(newest.name) : muted("–"),
    newest ? since(newest.time, cluster) : muted("–"),
    count(number),
  ];
  const unlisted = all.count - sum(all.directories, (directory) => directory.count);
  return [
    all.directories.length > 0 && wideTable(["Directory", "Schedule", "Newest", "Age", "Snapshots"], 3, all.directories.map(row)),
    unlisted > 0 && el("p.muted.note", `${count(unlisted)} more; 'zabfs snapshot list' shows all.`),
    all.deleting > 0 && el("p.muted.note", `The space of ${plural(all.deleting, "deleted snapshot")} is being given back.`),
  ];
}
