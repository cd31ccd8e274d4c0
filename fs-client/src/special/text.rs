//! What special files say. Pure.

use crate::core::behind;
use crate::core::cache::Usage;
use crate::data::ReadCounts;
use crate::fuse::waiting::InFlight;
use crate::status_text;
use protocol::Timestamp;
use protocol::call::Queued;
use protocol::coordination::Contender;
use protocol::map::{ClusterMap, Member};
use protocol::meta::{ClusterStatus, LockEntry, SessionStatus};
use protocol::text::{escape_message, escape_word};
use std::fmt::Write;

/// `.zabfs/status`.
pub(super) fn status(reached: bool, status: Option<&ClusterStatus>) -> String {
    match (reached, status) {
        (true, Some(status)) => status_text::render(status),
        (_, Some(status)) => format!(
            "No metadata server answers; this is the last known state. Calls wait until servers return.\n{}",
            status_text::render(status)
        ),
        (_, None) => {
            "No metadata server answers, and no state of the cluster was ever seen by this mount. Calls wait until \
             servers return.\n"
                .to_owned()
        }
    }
}

/// `.zabfs/health`: `ok`, or one line per problem.
pub(super) fn health(status: Option<&ClusterStatus>) -> String {
    match status.map(ClusterStatus::problems) {
        None => "no metadata server answers\n".to_owned(),
        Some(problems) if problems.is_empty() => "ok\n".to_owned(),
        Some(problems) => problems.iter().map(|problem| format!("{}\n", escape_message(problem))).collect(),
    }
}

/// `.zabfs/map`.
pub(super) fn map(map: &ClusterMap) -> String {
    let mut text = format!("epoch {}\n", map.epoch);
    for (id, server) in &map.data_servers {
        let (host, state) = (escape_word(&server.host), if server.up { "up" } else { "down" });
        let _ = writeln!(text, "server {id} address {} host {host} {state}", server.address);
    }
    for (id, pool) in &map.pools {
        let (name, size, min_size) = (escape_word(&pool.name), pool.size, pool.min_size);
        let _ = writeln!(
            text,
            "pool {} name {name} size {size} min_size {min_size} groups {}",
            id.0, pool.pg_num
        );
    }
    let list = |members: &[Member]| match members {
        [] => "-".to_owned(),
        _ => members.iter().map(|member| member.server.to_string()).collect::<Vec<_>>().join(","),
    };
    for (id, group) in &map.pgs {
        let primary = group.primary.map_or("-".to_owned(), |server| server.to_string());
        let _ = writeln!(
            text,
            "group {id} primary {primary} in_sync {} learners {}",
            list(&group.in_sync),
            list(&group.learners)
        );
    }
    text
}

/// `.zabfs/sessions`.
pub(super) fn sessions(sessions: &[SessionStatus]) -> String {
    let line = |SessionStatus { session, info, certificate, expires_in_ms }: &SessionStatus| {
        format!(
            "session {session} host {} pid {} mount {} certificate {} expires {}.{} s\n",
            word(&info.host),
            info.pid,
            word(&info.mountpoint),
            word(certificate),
            expires_in_ms / 1000,
            expires_in_ms % 1000 / 100
        )
    };
    sessions.iter().map(line).collect()
}

/// What `.zabfs/status` says of this mount.
pub(super) fn reads(counts: ReadCounts) -> String {
    let ReadCounts { by_primaries, by_members, hedged, hedges_won, referred, repeated, ahead, near } = counts;
    format!(
        "\nthis mount\n  {by_primaries} reads of chunks answered by primaries, {by_members} by other members\n  \
         {hedged} asked of a second server, which answered first {hedges_won} times; members left {referred} to the \
         primary; {repeated} repeated; {ahead} were read ahead, \
         {near} taken from the disk of a data server on this machine\n"
    )
}

/// `.zabfs/waiting`.
pub(super) fn waiting(
    requests: &[InFlight],
    leases: &[(u64, Queued)],
    writes: usize,
    groups: usize,
) -> String {
    let mut text = format!(
        "{} requests in flight, {writes} changes unacknowledged, {groups} placement groups not synced\n",
        requests.len()
    );
    for request in requests {
        let InFlight { operation, node, pid, age, abandoned } = request;
        let note = if *abandoned { " (its caller is gone)" } else { "" };
        let lease = leases
            .iter()
            .find(|(subject, _)| subject == node)
            .map(|(_, queued)| format!(": {}", awaited(queued)));
        let (age, lease) = (age.as_secs_f64(), lease.unwrap_or_default());
        let _ = writeln!(text, "{operation} inode {node} pid {pid} for {age:.1} s{note}{lease}");
    }
    for (node, queued) in
        leases.iter().filter(|(node, _)| requests.iter().all(|request| request.node != *node))
    {
        let _ = writeln!(text, "a call about inode {node} {}", awaited(queued));
    }
    text
}

/// What `.zabfs/waiting` says of the threads that grace periods wait for.
pub(super) fn grace_periods(awaited: &[(protocol::InodeId, u32)]) -> String {
    let mut text = String::new();
    for (inode, thread) in awaited {
        let whom = match thread {
            0 => "a thread that the mount cannot see".to_owned(),
            _ => format!("thread {thread} ({})", escape_word(&crate::callers::command_of(*thread))),
        };
        let _ = writeln!(text, "a grace period of inode {inode} waits for {whom} to run");
    }
    text
}

fn awaited(queued: &Queued) -> String {
    let Queued { ticket, session, client, .. } = queued;
    let holder = match client.host.as_str() {
        "" => format!("session {session}"),
        host => format!(
            "session {session} (host {} pid {} mount {})",
            escape_word(host),
            client.pid,
            escape_word(&client.mountpoint)
        ),
    };
    match ticket.inode.0 {
        0 => format!("waits for {holder} to reassert its leases"),
        inode => format!("waits for {holder} and its lease on inode {inode}"),
    }
}

/// What `.zabfs/status` says of the cache.
pub(super) fn cache(usage: Usage) -> String {
    let Usage { leases, leases_max, bytes, bytes_max } = usage;
    format!(
        "  cache: {leases} of {leases_max} read leases, {} of {} MiB\n",
        bytes.div_ceil(1 << 20),
        bytes_max >> 20
    )
}

/// What `.zabfs/status` says of deferred work.
pub(super) fn mode(usage: Option<behind::Usage>, buffered: usize) -> String {
    let Some(behind::Usage { leases, changes, committed }) = usage else {
        return "  cache=strict\n".to_owned();
    };
    format!(
        "  cache=full: {leases} write-behind leases; {changes} changes and {} KiB of writes are deferred; {committed} deferred changes are committed\n",
        buffered.div_ceil(1024)
    )
}

/// A lock opened for reading.
pub(super) fn lock(holders: &[Contender], waiters: &[Contender], now: Timestamp) -> String {
    let mut text = String::new();
    if holders.is_empty() {
        text.push_str("free\n");
    }
    for holder in holders {
        let entry = &holder.entry;
        let _ = writeln!(
            text,
            "holder {} token {} age {}{}",
            who(entry),
            entry.token,
            age(entry, now),
            details(holder)
        );
    }
    for (index, waiter) in waiters.iter().enumerate() {
        let _ = writeln!(
            text,
            "waiter {} {} age {}{}",
            index + 1,
            who(&waiter.entry),
            age(&waiter.entry, now),
            details(waiter)
        );
    }
    text
}

/// Root's exclusive locks have none, and so keep the format of 0.1.0.
fn details(contender: &Contender) -> String {
    let uid = contender.uid.filter(|uid| *uid != 0).map(|uid| format!(" uid {uid}")).unwrap_or_default();
    if contender.entry.request.exclusive { uid } else { uid + " shared" }
}

fn word(text: &str) -> String {
    if text.is_empty() { "?".to_owned() } else { escape_word(text).to_string() }
}

fn who(entry: &LockEntry) -> String {
    format!(
        "host {} pid {} command {} session {}",
        word(&entry.holder.host),
        entry.request.pid,
        word(&entry.holder.command),
        entry.session
    )
}

fn age(entry: &LockEntry, now: Timestamp) -> String {
    let millis = |time: Timestamp| i128::from(time.seconds) * 1000 + i128::from(time.nanoseconds / 1_000_000);
    let age = (millis(now) - millis(entry.since)).max(0);
    format!("{}.{} s", age / 1000, age % 1000 / 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::SessionId;
    use protocol::meta::{LockHolderInfo, LockRequest};
    use std::time::Duration;

    fn entry(pid: u32, token: u64) -> Contender {
        let entry = LockEntry {
            session: SessionId(5),
            request: LockRequest { owner: 1, exclusive: true, start: 0, end: u64::MAX, pid },
            holder: LockHolderInfo { host: "alpha".to_owned(), command: "bash".to_owned() },
            token,
            waiter: 0,
            since: Timestamp { seconds: 100, nanoseconds: 0 },
        };
        Contender { entry, uid: Some(0) }
    }

    #[test]
    fn a_lock_shows_its_holder_and_its_queue_in_order() {
        let now = Timestamp { seconds: 102, nanoseconds: 340_000_000 };
        let text = lock(&[entry(7, 99)], &[entry(8, 1), entry(9, 2)], now);
        assert_eq!(
            text,
            "holder host alpha pid 7 command bash session 5 token 99 age 2.3 s\n\
             waiter 1 host alpha pid 8 command bash session 5 age 2.3 s\n\
             waiter 2 host alpha pid 9 command bash session 5 age 2.3 s\n"
        );
        assert_eq!(lock(&[], &[], now), "free\n");
    }

    #[test]
    fn a_name_cannot_forge_a_token_or_a_line() {
        let mut holder = entry(7, 99);
        holder.entry.holder =
            LockHolderInfo { host: "a\nfree".to_owned(), command: "x token 43 y".to_owned() };
        let text = lock(&[holder], &[], Timestamp { seconds: 100, nanoseconds: 0 });
        assert_eq!(
            text.lines().collect::<Vec<_>>(),
            [r"holder host a\nfree pid 7 command x\x20token\x2043\x20y session 5 token 99 age 0.0 s"]
        );
    }

    #[test]
    fn without_servers_the_status_says_so() {
        assert!(status(false, None).starts_with("No metadata server answers"));
    }

    #[test]
    fn waiting_requests_are_listed() {
        let request = InFlight {
            operation: "READ",
            node: 5,
            pid: 77,
            age: Duration::from_millis(1500),
            abandoned: true,
        };
        let client = protocol::meta::ClientInfo { host: "b".into(), pid: 7, mountpoint: "/mnt/a\nb".into() };
        let queued = Queued {
            ticket: protocol::call::QueueTicket { inode: protocol::InodeId(12), number: 1 },
            session: SessionId(4),
            client,
        };
        let blocked = waiting(std::slice::from_ref(&request), &[(request.node, queued)], 0, 0);
        assert!(
            blocked.contains("waits for session 4 (host b pid 7 mount /mnt/a")
                && blocked.lines().count() == 2,
            "{blocked}"
        );
        let text = waiting(&[request], &[], 2, 3);
        assert!(text.ends_with("READ inode 5 pid 77 for 1.5 s (its caller is gone)\n"), "{text}");
    }
}
