// The panels of the cluster's part that are text and tables.

import { UNKNOWN, bar, bytes, count, duration, el, latency, muted, name, outOf, percent, pill, plural, rate, sum, table, wideTable } from "./text.js";

/** Most sessions that are listed, busiest first. */
const SESSIONS_MAX = 200;
/** Most pools whose free space fits below a figure. */
const POOLS_MAX = 3;
const ROLE_TONES = { leader: "busy", follower: "ok", observer: "idle", removed: "idle", looking: "warning" };

export function problems(all) {
  const sentence = (text) => text[0].toUpperCase() + text.slice(1);
  const item = ({ severity, text, detail, cure }) =>
    el(`li.name.${severity}`, el("strong", sentence(text)), " ", muted(detail), cure ? el("div.cure", cure) : null);
  return all.map(item);
}

/** Pools may share disks, so their free space has no sum. */
function freeSpace(pools) {
  if (pools.length > POOLS_MAX) return "each pool's free space is with its groups";
  if (pools.length === 1) return `available: ${bytes(pools[0].available)}`;
  return pools.map((pool) => el("div", "available in ", name(pool.name), `: ${bytes(pool.available)}`));
}

export function figures({ quorum: { Ok: voting } = {}, counts, pools }) {
  const figure = (title, value, note) => el("div", el("dt", title), el(value === UNKNOWN ? "dd.muted" : "dd", value), el("dd", note ?? null));
  const leadership = voting?.leader ? `server ${voting.leader} leads` : "no leader";
  const unmeasured = counts?.unmeasured > 0 ? `, ${count(counts.unmeasured)} not measured` : "";
  return [
    figure("Metadata voters", outOf(voting?.reachable, voting?.voters), leadership),
    figure("Data servers", counts ? `${outOf(counts.up, counts.servers)} up` : UNKNOWN, counts && `${count(counts.placed)} in placement`),
    figure("Clean groups", outOf(counts?.clean, counts?.groups), pools && plural(pools.length, "pool")),
    figure("Stored", bytes(sum(pools, (pool) => pool.stored)), pools && freeSpace(pools)),
    figure("Files and directories", count(counts?.inodes), counts && `revision ${count(counts.revision)}`),
    figure("Clients", count(counts?.sessions), counts && (counts.busy === null ? `load ${UNKNOWN}` : `${count(counts.busy)} busy${unmeasured}`)),
  ];
}

export function quorum({ epoch, voters, servers }, { fleet }) {
  const row = ({ id, address, role, lag }) => [
    id,
    fleet?.hosts[id] ? el("span", el("b", name(fleet.hosts[id])), " ", muted(name(address))) : name(address),
    role === null ? pill("idle", UNKNOWN) : pill(ROLE_TONES[role] ?? "error", role),
    count(lag),
  ];
  return [
    table(["Server", "Address", "Role", "Lag"], 3, servers.map(row)),
    el("p.muted.note", `Epoch ${count(epoch)}. A quorum is ${Math.floor(voters / 2) + 1} of ${plural(voters, "voter")}.`),
    fleet?.versions ? el("p.muted.note", name(fleet.versions)) : null,
  ];
}

export function recovery({ parts, peak }) {
  if (parts.length === 0) return muted("No replica is being copied.");
  const left = sum(parts, (part) => part.bytes);
  // The primaries copy in parallel.
  const times = parts.map((part) => part.seconds_left);
  const eta = times.includes(null) ? "Time left unknown" : `About ${duration(Math.max(...times))} left`;
  const [objects, groups] = [sum(parts, (part) => part.objects), sum(parts, (part) => part.groups)];
  const progress = bar("busy", 1 - left / peak);
  progress.classList.add("note");
  return [
    el("p", el("b", eta), muted(` at ${rate(sum(parts, (part) => part.bytes_per_second))}`)),
    progress,
    el("p.muted.note", `${bytes(left)} to copy: ${plural(objects, "object")} of ${plural(groups, "group")}.`),
  ];
}

export function tree({ roots, servers: all, nearfull }) {
  const byId = new Map(all.map((server) => [server.id, server]));
  // The map may be newer than the status.
  const below = (node) => (node.children ? node.children.flatMap(below) : [byId.get(node.server) ?? {}]);
  const label = (node, [server]) => {
    if (node.children) return [muted(`${node.type} `), el("b", name(node.name))];
    return [
      `server ${node.server}`,
      server.class ? muted(" ", name(server.class)) : null,
      server.up === false && [" ", pill("error", "down")],
      server.up === true && server.used === null && [" ", pill("idle", "no report")],
      server.is_full === true && [" ", pill("error", "full")],
      server.in_cluster === false && [" ", pill("idle", "out")],
      node.maintenance && [" ", pill("warning", "maintenance")],
    ];
  };
  const rows = (node, depth) => {
    const servers = below(node);
    const counted = node.children ? servers.filter((server) => server.in_cluster !== false) : servers;
    const [used, capacity] = [sum(counted, (server) => server.used), sum(counted, (server) => server.capacity)];
    const share = capacity > 0 ? used / capacity : null;
    const level = counted.every((server) => server.is_full) ? "error" : share * 1e4 >= nearfull ? "warning" : "ok";
    const title = el("td", label(node, servers));
    title.style.paddingLeft = `${12 * depth}px`;
    const row = el(
      node.children ? "tr.bucket" : "tr",
      title,
      el("td", bar(level, share)),
      el("td.number", capacity === 0 ? "–" : percent(share)),
      el("td.number.muted", bytes(capacity)),
    );
    return [row, ...(node.children ?? []).flatMap((child) => rows(child, depth + 1))];
  };
  const heading = el("tr", el("th", "CRUSH tree"), el("th"), el("th.number", "Used"), el("th.number", "Capacity"));
  return roots.length > 0 ? el("table", heading, roots.flatMap((root) => rows(root, 0))) : muted("No data server has registered.");
}

export function sessions(all) {
  if (all.length === 0) return muted("No client is connected.");
  const row = ({ id, host, mountpoint, certificate, is_unmeasured: isUnmeasured, load }) => {
    const cell = (value, format) => (value > 0 ? format(value) : muted(isUnmeasured ? "not measured" : format(value)));
    const rates = [cell(load?.requests, count), cell(load?.read_bytes, rate), cell(load?.written_bytes, rate)];
    return [id, name(host), name(mountpoint), name(certificate), rates].flat();
  };
  // A session that is not measured may be busy, so it ranks above the idle ones.
  const rank = ({ load }) => load?.requests ?? 0.5;
  const busiest = all.toSorted((a, b) => rank(b) - rank(a));
  // In a fixed order, so that rows do not jump.
  const listed = busiest.slice(0, SESSIONS_MAX).sort((a, b) => a.id - b.id);
  return [
    wideTable(["Id", "Host", "Mount", "Certificate", "Requests/s", "Read", "Written"], 4, listed.map(row)),
    busiest.length > listed.length && el("p.muted.note", `${count(busiest.length - listed.length)} more are not listed.`),
  ];
}

export function zookeeper(clients) {
  if (clients === null) return null;
  const requests = ({ count: number, p99 }) => [count(number), p99 === null ? "–" : latency(p99)];
  const row = ({ id, sessions: connected, watches, read, write }) => [id, count(connected), count(watches), ...requests(read), ...requests(write)];
  const titles = ["Server", "Sessions", "Watches", "Reads/s", "Read p99", "Writes/s", "Write p99"];
  const summary = (rest) => el("p.muted.note", `${plural(clients.sessions, "session")}${rest}.`);
  if (clients.servers === null) return summary(`; connections and requests are ${UNKNOWN}`);
  const away = clients.sessions - sum(clients.servers, (server) => server.sessions);
  return [
    clients.servers.length > 0 && wideTable(titles, 1, clients.servers.map(row)),
    summary(away > 0 ? `, ${count(away)} without a connection` : ""),
  ];
}

export function locks({ listed: all, has_more: hasMore }) {
  if (all.length === 0) return muted("No lock is held.");
  const contender = (label, { host, command, pid, session, exclusive, range, seconds }) => {
    const details = [range && `bytes ${range}`, !exclusive && "shared", `pid ${pid ?? UNKNOWN}`, `session ${session}`];
    return el(
      "li",
      label,
      el("span", name(command ?? UNKNOWN), muted(" on "), name(host ?? UNKNOWN), muted(details.filter(Boolean).map((detail) => ` · ${detail}`))),
      el("span.muted.number", duration(seconds)),
    );
  };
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
  return [all.map(lock), hasMore && el("p.muted.note", "There are more; 'zabfs locks' lists all.")];
}
