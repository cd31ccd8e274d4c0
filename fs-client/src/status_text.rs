//! The state of the cluster as text: what `zabfs status` prints and `.zabfs/status` shows. Pure.

use protocol::fleet::Hosts;
use protocol::meta::{BalanceStatus, ClusterStatus, PoolStatus, RecoveryStatus};
use protocol::text::{escape, escape_message, escape_word};
use std::fmt::Write;

/// Several lines, the last one ended.
pub fn render(status: &ClusterStatus) -> String {
    render_with_hosts(status, &Hosts::default())
}

/// As [`render`], and each server's line ends with its machine.
pub fn render_with_hosts(status: &ClusterStatus, hosts: &Hosts) -> String {
    let mut text = String::new();
    let _ = render_into(&mut text, status, hosts);
    text
}

fn render_into(text: &mut String, status: &ClusterStatus, hosts: &Hosts) -> std::fmt::Result {
    let on = |host: Option<&String>| host.map_or(String::new(), |host| format!(", on {}", escape_word(host)));
    writeln!(text, "cluster {}", status.cluster)?;
    writeln!(
        text,
        "revision {}, zab epoch {}, map epoch {}, answered by metadata server {}",
        status.revision, status.zab_epoch, status.map_epoch, status.answered_by
    )?;
    for warning in &status.warnings {
        writeln!(text, "warning: {}", escape_message(warning))?;
    }
    writeln!(text, "\nmetadata servers")?;
    if status.leader.is_none() {
        writeln!(
            text,
            "  no leader is known: changes wait until a majority of them is there; in a new cluster, until all are"
        )?;
    }
    for server in &status.metadata {
        let (epoch, counter) = server.zxid;
        writeln!(
            text,
            "  {:<3} {:<22} {:<11} zxid {epoch}.{counter}{}",
            server.id,
            server.address.to_string(),
            server.role,
            on(hosts.metadata.get(&server.id))
        )?;
    }
    writeln!(text, "\ndata servers")?;
    for server in &status.data {
        let state = match (server.up, server.in_cluster) {
            (true, true) => "up, in",
            (true, false) => "up, out",
            (false, true) => "down, in",
            (false, false) => "down, out",
        };
        write!(
            text,
            "  {:<3} {:<22} {state:<9} {} of {} used, {} groups ({} as primary)",
            server.id,
            server.address.to_string(),
            bytes(server.used),
            bytes(server.capacity),
            server.groups,
            server.primaries
        )?;
        if server.corrupt_blocks > 0 {
            write!(text, ", {} corrupt blocks found", server.corrupt_blocks)?;
        }
        if server.refused > 0 {
            write!(text, ", {} requests refused (its log says why)", server.refused)?;
        }
        if server.outdated > 0 {
            write!(text, ", {} requests came by outdated maps", server.outdated)?;
        }
        writeln!(text, "{}", on(hosts.data.get(&server.id)))?;
        if let Some(why) = &server.failure {
            writeln!(text, "      it stopped by itself: {}", escape_message(why))?;
        }
    }
    writeln!(text, "\npools")?;
    for pool in &status.pools {
        writeln!(text, "  {:<3} {}", pool.id, pool_text(pool))?;
    }
    writeln!(text, "\nplacement groups")?;
    for (state, count) in &status.groups {
        writeln!(text, "  {count:>5} {state}")?;
    }
    if status.recovering > 0 {
        writeln!(text, "  {} objects still to copy", status.recovering)?;
    }
    if let Some(balance) = &status.balance {
        writeln!(text, "  {}", balance_text(balance))?;
    }
    for copying in &status.recovery {
        writeln!(text, "  {}", copying_text(copying))?;
    }
    let scrub = status.scrub;
    if scrub.found > 0 || scrub.undecided > 0 {
        writeln!(
            text,
            "  scrubs found {} wrong copies and replaced {}; {} objects have no copy that is known to be right",
            scrub.found, scrub.repaired, scrub.undecided
        )?;
    }
    let refused = status.refusals;
    if refused.is_noteworthy() {
        writeln!(
            text,
            "\nrefused by metadata server {} since it started (its log has the first of each peer)\n  {} connections, \
             {} more closed for what they sent, {} requests, {} messages of metadata servers",
            status.answered_by, refused.connections, refused.malformed, refused.requests, refused.foreign
        )?;
    }
    let space = status.space;
    writeln!(
        text,
        "\nspace\n  {} free of {}, {} inodes",
        bytes(space.free),
        bytes(space.total),
        space.inodes
    )?;
    writeln!(text, "\nclients")?;
    for session in &status.sessions {
        writeln!(
            text,
            "  session {} {} on {} pid {} at {}, expires in {:.1} s",
            session.session,
            escape_word(&session.certificate),
            escape_word(&session.info.host),
            session.info.pid,
            escape(&session.info.mountpoint),
            session.expires_in_ms as f64 / 1000.0
        )?;
    }
    Ok(())
}

/// A pool without its number, on one line.
pub fn pool_text(pool: &PoolStatus) -> String {
    let class =
        pool.class.as_ref().map_or(String::new(), |class| format!(" of class {}", escape_word(class)));
    let available = pool.available.map_or(String::new(), |left| format!(", {} available", bytes(left)));
    let groups: Vec<String> = pool.groups.iter().map(|(state, count)| format!("{count} {state}")).collect();
    let split = pool.groups_to_come();
    let split = if split == 0 { String::new() } else { format!(", {split} more are being split off") };
    format!(
        "{:<16} {} replicas ({} to write) on different {}s{class}, {} in {} objects{available}, groups: {}{split}{}",
        escape_word(&pool.name),
        pool.size,
        pool.min_size,
        escape_word(&pool.failure_domain),
        bytes(pool.bytes),
        pool.objects,
        groups.join(", "),
        if pool.default { "; default" } else { "" }
    )
}

/// A thousandth is the unit.
pub fn share(thousandths: u32) -> String {
    format!("{}.{:03}", thousandths / 1000, thousandths % 1000)
}

/// How evenly groups are spread, on one line.
pub(crate) fn balance_text(balance: &BalanceStatus) -> String {
    let BalanceStatus { shares, overrides, auto } = balance;
    format!(
        "balance: fullest {}, emptiest {} of the share by weight, deviation {}, {overrides} overrides, automatic {}",
        share(shares.fullest),
        share(shares.emptiest),
        share(shares.deviation),
        if *auto { "on" } else { "off" }
    )
}

/// What one data server has to copy, on one line.
pub(crate) fn copying_text(copying: &RecoveryStatus) -> String {
    let RecoveryStatus { server, groups, objects, bytes: size, .. } = copying;
    let end = match copying.seconds_left {
        Some(seconds) => format!(
            "{}/s, {} objects/s, about {} left",
            bytes(copying.bytes_per_second),
            copying.objects_per_second,
            duration(seconds)
        ),
        None => "nothing moves".to_owned(),
    };
    format!("data server {server} copies {objects} objects ({}) of {groups} groups: {end}", bytes(*size))
}

/// A duration that a person reads.
pub fn duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
    }
}

/// How long ago a time was; both in seconds since 1970, and 0 for never.
pub fn ago(now: u64, time: u64) -> String {
    if time == 0 { "never".to_owned() } else { format!("{} ago", duration(now.saturating_sub(time))) }
}

/// Bytes in a unit that a person reads.
pub fn bytes(count: u64) -> String {
    protocol::units::size_text(count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::meta::{
        ClientInfo, DataServerStatus, FullRatios, MetadataServerStatus, Refusals, ScrubSummary,
        SessionStatus, Shares, Space,
    };
    use protocol::{DataServerId, MapEpoch, MetadataServerId, PoolId, Revision, SessionId};

    fn example() -> ClusterStatus {
        ClusterStatus {
            cluster: "abcd".to_owned(),
            answered_by: MetadataServerId(2),
            metadata: vec![MetadataServerStatus {
                id: MetadataServerId(2),
                address: ([127, 0, 0, 1], 7102).into(),
                role: "follower".to_owned(),
                votes: true,
                zxid: (3, 17),
            }],
            leader: None,
            zab_epoch: 3,
            revision: Revision(99),
            map_epoch: MapEpoch(4),
            data: vec![DataServerStatus {
                id: DataServerId(1),
                address: ([127, 0, 0, 1], 7201).into(),
                up: false,
                in_cluster: true,
                class: None,
                capacity: 1 << 30,
                used: 3 << 20,
                groups: 32,
                primaries: 0,
                corrupt_blocks: 2,
                refused: 3,
                outdated: 0,
                silent_ms: None,
                failure: None,
            }],
            groups: vec![("active+clean".to_owned(), 32)],
            recovering: 5,
            space: Space { total: 1 << 30, free: 1 << 29, inodes: 7 },
            sessions: vec![],
            recovery: vec![RecoveryStatus {
                server: DataServerId(1),
                groups: 2,
                objects: 5,
                bytes: 20 << 20,
                objects_per_second: 1,
                bytes_per_second: 5 << 20,
                seconds_left: Some(65),
            }],
            scrub: ScrubSummary { found: 4, repaired: 3, undecided: 1, ..ScrubSummary::default() },
            pools: vec![PoolStatus {
                id: PoolId(2),
                name: "fast".to_owned(),
                failure_domain: "host".to_owned(),
                size: 2,
                min_size: 1,
                class: Some("ssd".to_owned()),
                groups: vec![("active+clean".to_owned(), 8)],
                objects: 3,
                bytes: 12 << 20,
                available: Some(5 << 20),
                ..PoolStatus::default()
            }],
            refusals: Refusals { connections: 12, requests: 3, stale: 7, ..Refusals::default() },
            full_ratios: FullRatios::default(),
            warnings: vec!["data server 1 is nearly full".to_owned()],
            balance: Some(BalanceStatus {
                shares: Shares { fullest: 1312, emptiest: 1000, deviation: 40 },
                overrides: 3,
                auto: true,
            }),
        }
    }

    #[test]
    fn user_text_cannot_forge_a_line() {
        let forged = "x\n  64 active+clean\x1b[2J".to_owned();
        let mut status = example();
        let info = ClientInfo { host: forged.clone(), pid: 1, mountpoint: "/mnt/a b".to_owned() };
        let session =
            SessionStatus { session: SessionId(1), info, certificate: "c".into(), expires_in_ms: 0 };
        status.sessions.push(session);
        let plain = render(&status);
        assert!(plain.contains(r" on x\n\x20\x2064\x20active+clean\x1b[2J pid 1 at /mnt/a b,"), "{plain}");
        status.sessions[0].info.mountpoint.clone_from(&forged);
        status.sessions[0].certificate.clone_from(&forged);
        status.warnings[0].clone_from(&forged);
        status.pools[0].name.clone_from(&forged);
        status.pools[0].failure_domain.clone_from(&forged);
        status.pools[0].class = Some(forged.clone());
        status.data[0].failure = Some(forged);
        let text = render(&status);
        assert_eq!(text.lines().count(), plain.lines().count() + 1, "only the failure adds a line: {text}");
        assert!(!text.contains('\x1b'), "{text}");
    }

    #[test]
    fn a_stale_status_shows_no_clean_groups() {
        let text = render(&crate::meta::status::into_stale(example()));
        assert!(!text.contains("active+clean"), "{text}");
        assert!(text.contains("   32 unknown") && text.contains("may be stale"), "{text}");
    }

    #[test]
    fn a_status_names_every_server_and_its_troubles() {
        let status = example();
        let problems = status.problems();
        let expected = [
            "no metadata server leads",
            "data server 1 is down",
            "1 objects have no copy that is known to be right",
            "data server 1 is nearly full",
        ];
        assert_eq!(problems, expected);
        let text = render(&status);
        for part in [
            "\nwarning: data server 1 is nearly full\n",
            "no leader is known",
            "zxid 3.17",
            "127.0.0.1:7201",
            "down, in  3.0 MiB of 1.0 GiB used, 32 groups (0 as primary), 2 corrupt blocks found",
            "2   fast             2 replicas (1 to write) on different hosts of class ssd, 12.0 MiB in 3 objects, \
             5.0 MiB available, groups: 8 active+clean\n",
            "   32 active+clean",
            "  balance: fullest 1.312, emptiest 1.000 of the share by weight, deviation 0.040, 3 overrides, automatic on\n",
            "5 objects still to copy",
            "scrubs found 4 wrong copies and replaced 3; 1 objects have no copy",
            "data server 1 copies 5 objects (20.0 MiB) of 2 groups: 5.0 MiB/s, 1 objects/s, about 1 min 5 s left",
            "512.0 MiB free of 1.0 GiB, 7 inodes",
            "refused by metadata server 2 since it started",
            "12 connections, 0 more closed for what they sent, 3 requests, 0 messages",
        ] {
            assert!(text.contains(part), "{part:?} is missing in:\n{text}");
        }
    }

    #[test]
    fn bytes_have_units() {
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(u64::MAX), "16.0 EiB");
    }
}
