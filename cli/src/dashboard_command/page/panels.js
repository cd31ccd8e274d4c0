// The panels that are text and tables. Each takes the state of state.json.

import { bar, bytes, count, duration, el, latency, muted, name, pill, plural, rate, show, sum, table } from "./text.js";

/** Most sessions that are listed, busiest first. */
const SESSIONS_MAX = 200;
const NO_LEADER = "Unknown without a leader.";
const ROLE_TONES = { leader: "busy", follower: "ok", observer: "idle", removed: "idle", looking: "warning" };

export function problems(state) {
  const sentence = (text) => text[0].toUpperCase() + text.slice(1);
  const item = ({ severity, text, detail, cure }) =>
    el(`li.name.${severity}`, el("strong", sentence(text)), " ", muted(detail), cure ? el("div.cure", cure) : null);
  show("problems", state.problems.map(item));
}

export function figures({ status, stale, loads }) {
  const figure = (title, value, note) => el("div", el("dt", title), el("dd", value), el("dd", note));
  const led = (title, value, note) => (stale ? figure(title, "–", "no leader") : figure(title, value, note));
  const present = status.metadata.filter(({ role }) => ["leader", "follower", "observer"].includes(role));
  const voters = sum(status.metadata, (server) => server.votes);
  const leadership = `server ${status.leader} leads${voters < status.metadata.length ? `, ${plural(voters, "voter")}` : ""}`;
  const groups = sum(status.groups, ([, number]) => number);
  const clean = sum(status.groups, ([state, number]) => (state === "active+clean" ? number : 0));
  const [up, inside] = [sum(status.data, (server) => server.up), sum(status.data, (server) => server.in_cluster)];
  show(
    "figures",
    figure("Metadata servers", `${present.length} of ${status.metadata.length}`, stale ? "no leader" : leadership),
    led("Data servers", `${up} of ${status.data.length} up`, `${inside} in placement`),
    led("Clean groups", `${count(clean)} of ${count(groups)}`, plural(status.pools.length, "pool")),
    led("Stored", bytes(sum(status.pools, (pool) => pool.bytes)), `${bytes(status.space.free)} available`),
    figure("Files and directories", count(status.space.inodes), `revision ${count(status.revision)}`),
    led("Clients", count(status.sessions.length), `${count(Object.keys(loads).length)} busy`),
  );
}

export function quorum({ status, stale, fleet }) {
  const [epoch, counter] = status.metadata.find(({ id }) => id === status.leader)?.zxid ?? [0, 0];
  const row = ({ id, address, role, zxid }) => [
    id,
    fleet?.hosts[id] ? el("span", el("b", name(fleet.hosts[id])), " ", muted(name(address))) : name(address),
    pill(ROLE_TONES[role] ?? "error", role),
    !stale && role !== "unreachable" && zxid[0] === epoch ? count(Math.max(0, counter - zxid[1])) : "–",
  ];
  const voters = sum(status.metadata, (server) => server.votes);
  show(
    "quorum",
    table(["Server", "Address", "Role", "Lag"], 3, status.metadata.map(row)),
    el("p.muted.note", `Epoch ${status.zab_epoch}. A quorum is ${Math.floor(voters / 2) + 1} of ${plural(voters, "voter")}.`),
    fleet?.versions ? el("p.muted.note", name(fleet.versions)) : null,
  );
}

/** The most bytes that were left during the present recovery. */
let recoveryPeak = 0;

export function recovery({ status, stale }) {
  const parts = status.recovery;
  const left = sum(parts, (part) => part.bytes);
  recoveryPeak = parts.length > 0 ? Math.max(recoveryPeak, left, 1) : 0;
  if (parts.length === 0) return show("recovery", muted(stale ? NO_LEADER : "Nothing is being copied."));
  // The primaries copy in parallel.
  const times = parts.map((part) => part.seconds_left);
  const eta = times.includes(null) ? "Time left unknown" : `About ${duration(Math.max(...times))} left`;
  const [objects, groups] = [sum(parts, (part) => part.objects), sum(parts, (part) => part.groups)];
  const progress = bar("busy", 1 - left / recoveryPeak);
  progress.classList.add("note");
  show(
    "recovery",
    el("p", el("b", eta), muted(` at ${rate(sum(parts, (part) => part.bytes_per_second))}`)),
    progress,
    el("p.muted.note", `${bytes(left)} to copy: ${plural(objects, "object")} of ${plural(groups, "group")}.`),
  );
}

export function tree({ status, stale, tree: roots }) {
  const byId = new Map(status.data.map((server) => [server.id, server]));
  const below = (node) => (node.children ? node.children.flatMap(below) : [byId.get(node.server) ?? []].flat());
  const { nearfull, full } = status.full_ratios;
  const label = (node, [server]) => {
    if (node.children) return [muted(`${node.type} `), el("b", name(node.name))];
    return [
      `server ${node.server}`,
      server?.class ? muted(" ", name(server.class)) : null,
      !stale && server?.up === false && [" ", pill("error", "down")],
      server?.in_cluster === false && [" ", pill("idle", "out")],
      node.maintenance && [" ", pill("warning", "maintenance")],
    ].flat();
  };
  const rows = (node, depth) => {
    const servers = below(node);
    const counted = node.children ? servers.filter((server) => server.in_cluster) : servers;
    const [used, capacity] = [sum(counted, (server) => server.used), sum(counted, (server) => server.capacity)];
    const share = capacity > 0 ? used / capacity : 0;
    const level = share * 1e4 >= full ? "error" : share * 1e4 >= nearfull ? "warning" : "ok";
    const title = el("td", label(node, servers));
    title.style.paddingLeft = `${12 * depth}px`;
    const row = el(
      node.children ? "tr.bucket" : "tr",
      title,
      el("td", bar(servers.some((server) => server.up) ? level : "idle", share)),
      el("td.number", capacity > 0 ? `${Math.round(100 * share)}%` : "–"),
      el("td.number.muted", capacity > 0 ? bytes(capacity) : "–"),
    );
    return [row, ...(node.children ?? []).flatMap((child) => rows(child, depth + 1))];
  };
  const heading = el("tr", el("th", "CRUSH tree"), el("th"), el("th.number", "Used"), el("th.number", "Capacity"));
  const empty = muted(stale ? NO_LEADER : "No data server has registered.");
  show("tree", roots.length > 0 ? el("table", heading, roots.flatMap((root) => rows(root, 0))) : empty);
}

export function sessions({ status, stale, loads }) {
  if (status.sessions.length === 0) return show("sessions", muted(stale ? NO_LEADER : "No client is connected."));
  const load = ({ session }) => loads[session] ?? { requests: 0, read_bytes: 0, written_bytes: 0 };
  const some = (value, format) => (value > 0 ? format(value) : muted("–"));
  const row = (one) => [
    one.session,
    name(one.info.host),
    name(one.info.mountpoint),
    name(one.certificate),
    some(load(one).requests, count),
    some(load(one).read_bytes, rate),
    some(load(one).written_bytes, rate),
  ];
  const busiest = status.sessions.toSorted((a, b) => load(b).requests - load(a).requests);
  // In a fixed order, so that rows do not jump.
  const listed = busiest.slice(0, SESSIONS_MAX).sort((a, b) => a.session - b.session);
  show(
    "sessions",
    table(["Id", "Host", "Mount", "Certificate", "Requests/s", "Read", "Written"], 4, listed.map(row)),
    busiest.length > listed.length && el("p.muted.note", `${count(busiest.length - listed.length)} less busy ones are not listed.`),
  );
}

export function zookeeper({ zookeeper: clients, stale }) {
  if (stale) return show("zookeeper", muted(NO_LEADER));
  document.getElementById("zookeeper-panel").hidden = !clients;
  if (!clients) return;
  const requests = ({ count: number, p99 }) => [count(number), p99 === null ? "–" : latency(p99)];
  const row = ({ id, sessions: connected, watches, read, write }) => [id, count(connected), count(watches), ...requests(read), ...requests(write)];
  const titles = ["Server", "Sessions", "Watches", "Reads/s", "Read p99", "Writes/s", "Write p99"];
  const away = Math.max(0, clients.sessions - sum(clients.servers, (server) => server.sessions));
  show(
    "zookeeper",
    clients.servers.length > 0 && table(titles, 1, clients.servers.map(row)),
    el("p.muted.note", `${plural(clients.sessions, "session")}${away > 0 ? `, ${count(away)} without a connection` : ""}.`),
  );
}

export function snapshots({ snapshots: all, stale, time }) {
  if (stale || !all) return show("snapshots", muted(NO_LEADER));
  document.getElementById("snapshots-panel").hidden = all.directories.length + all.deleting === 0;
  const row = ({ path, is_removed: isRemoved, keep, missed, count: number, newest }) => [
    el("span", name(path), isRemoved && [" ", pill("idle", "removed")]),
    el("span", keep === "none" ? muted("–") : keep, ...missed.map((period) => [" ", pill("warning", `${period} missed`)])),
    newest ? name(newest.name) : muted("–"),
    newest ? duration(Math.max(0, Math.round(time - newest.time))) : muted("–"),
    count(number),
  ];
  const unlisted = all.count - sum(all.directories, (directory) => directory.count);
  show(
    "snapshots",
    all.directories.length > 0 && table(["Directory", "Schedule", "Newest", "Age", "Snapshots"], 3, all.directories.map(row)),
    unlisted > 0 && el("p.muted.note", `${count(unlisted)} more; 'zabfs snapshot list' shows all.`),
    all.deleting > 0 && el("p.muted.note", `The space of ${plural(all.deleting, "deleted snapshot")} is being given back.`),
  );
}

export function locks({ locks: all, has_more_locks: hasMore, stale }) {
  if (all.length === 0) return show("locks", muted(stale ? NO_LEADER : "No lock is held."));
  const contender = (label, { host, command, pid, session, exclusive, seconds }) =>
    el(
      "li",
      label,
      el("span", name(command || "?"), muted(" on "), name(host || "?"), muted(` · pid ${pid} · session ${session}`, !exclusive && " · shared")),
      el("span.muted.number", duration(seconds)),
    );
  const rest = (total, listed, noun) => total > listed.length && el("li", el("span"), muted(plural(total - listed.length, `more ${noun}`)));
  const lock = ({ kind, name: subject, holders, waiters, totals, delegate }) =>
    el(
      "div.lock",
      el("h3", name(subject), " ", pill("idle", kind)),
      el(
        "ul",
        delegate !== null && el("li", pill("idle", "delegated"), muted(`Only session ${delegate} uses it, and knows its holders.`)),
        holders.map((holder) => contender(pill("ok", "holder"), holder)),
        rest(totals[0], holders, "holder"),
        waiters.map((waiter, at) => contender(pill("warning", `waiter ${at + 1}`), waiter)),
        rest(totals[1], waiters, "waiter"),
      ),
    );
  show("locks", all.map(lock), hasMore && el("p.muted.note", "There are more; 'zabfs locks' lists all."));
}
