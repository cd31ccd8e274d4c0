//! The way from this host to each server: reachability, path MTU and clock offset.

use super::Finding;
use crate::client_arguments::{ClientArguments, ClientOf};
use crate::cluster_file::CLUSTER_FILE;
use crate::runtime;
use fs_client::meta::monitor::Monitor;
use fs_client::mount;
use futures_util::{StreamExt as _, stream};
use protocol::identity::{Identity, Role};
use protocol::meta::ClusterStatus;
use protocol::transport::{Connection, Endpoint, Expect, TransportError, route_mtu};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

pub(super) const CLOCK_CURE: &str = "Run chrony or systemd-timesyncd on every host.";
const REACHABILITY: &str = "reachability";

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const PROBES_IN_FLIGHT_MAX: usize = 64;
/// How long path MTU discovery gets to reach the link's MTU, and how often it is checked.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);
const DISCOVERY_POLL: Duration = Duration::from_millis(20);
/// IP and UDP headers, and the precision at which discovery stops.
const MTU_SLACK: u16 = 48 + 64;
/// QUIC's smallest datagram with IPv6 and UDP headers.
const MTU_MIN: u16 = 1248;
/// Only loopback has larger ones, and discovery takes coarse steps there.
const NETWORK_MTU_MAX: u16 = 16 << 10;
/// Clock offsets in seconds that show in file times, and that make new certificates invalid.
const OFFSET_WARNING: f64 = 1.0;
const OFFSET_ERROR: f64 = 60.0;

/// The certificates that can probe, in order of preference.
const ROLES: [&str; 2] = ["admin", "client"];

struct Server {
    name: String,
    address: SocketAddr,
    expect: Expect,
    has_clock: bool,
}

pub(super) fn check(arguments: &ClientArguments) -> anyhow::Result<Vec<Finding>> {
    let unchecked = |cure| Ok(vec![Finding::warning(REACHABILITY, "no server was checked", cure)]);
    let lacks_certificate = |dir: &Path| ROLES.iter().all(|role| !dir.join(role).join("tls").exists());
    match arguments.directory() {
        None if arguments.metadata.is_empty() => return unchecked("Name a cluster with --dir or ZABFS_DIR."),
        Some(dir)
            if arguments.identity.is_none() && dir.join(CLUSTER_FILE).exists() && lacks_certificate(&dir) =>
        {
            return unchecked("Copy a client's certificate to this host, and name it with --identity.");
        }
        _ => {}
    }
    let cure = "Correct cluster.json, the host names in it, or the certificate.";
    runtime::block_on_local(async {
        Ok(match connect(arguments) {
            Ok((endpoint, client, warnings)) => {
                let warnings =
                    warnings.into_iter().map(|warning| Finding::warning(REACHABILITY, warning, cure));
                warnings.chain(check_cluster(&endpoint, client).await).collect()
            }
            Err(error) => vec![Finding::error(REACHABILITY, format!("{error:#}"), cure)],
        })
    })
}

fn connect(arguments: &ClientArguments) -> anyhow::Result<(Endpoint, ClientOf, Vec<String>)> {
    let (client, warnings) = arguments.resolve_with_warnings(&ROLES)?;
    Ok((mount::bind(&client.metadata, Identity::load(&client.identity)?)?, client, warnings))
}

async fn check_cluster(endpoint: &Endpoint, client: ClientOf) -> Vec<Finding> {
    let mut monitor = Monitor::new(endpoint.clone(), client.metadata.clone());
    let status = monitor.status(STATUS_TIMEOUT).await.ok();
    let probes =
        stream::iter(servers(status.as_ref(), &client.metadata)).map(|one| probe(endpoint, &monitor, one));
    let mut findings: Vec<Finding> = probes.buffered(PROBES_IN_FLIGHT_MAX).concat().await;
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.check));
    findings.extend(status.map(|status| match &status.problems()[..] {
        [] => Finding::ok("cluster", "it is healthy"),
        problems => {
            Finding::warning("cluster", problems.join("; "), "See 'zabfs status' and TROUBLESHOOTING.md.")
        }
    }));
    endpoint.close("the checks are done");
    findings
}

/// Those that the cluster needs; without its status, the metadata servers that this host knows.
fn servers(status: Option<&ClusterStatus>, seeds: &[SocketAddr]) -> Vec<Server> {
    let seeded = |address: &SocketAddr| Server {
        name: "the metadata server".to_owned(),
        address: *address,
        expect: Expect::role(Role::Metadata),
        has_clock: true,
    };
    let Some(status) = status else { return seeds.iter().map(seeded).collect() };
    let metadata = status.metadata.iter().map(|server| (Role::Metadata, server.id.0, server.address));
    let data = status.data.iter().filter(|server| server.up || server.in_cluster);
    let all = metadata.chain(data.map(|server| (Role::Data, server.id.0, server.address)));
    let server = |(role, id, address)| Server {
        name: format!("{role} server {id}"),
        address,
        expect: Expect::server(role, id),
        has_clock: role == Role::Metadata,
    };
    all.filter(|(.., address)| !address.ip().is_unspecified()).map(server).collect()
}

async fn probe(endpoint: &Endpoint, monitor: &Monitor, server: Server) -> Vec<Finding> {
    let Server { name, address, expect, has_clock } = server;
    let link = route_mtu(address);
    let connection = match endpoint.connect(address, expect).await {
        Ok(connection) => connection,
        Err(error) => {
            let too_small = link.filter(|link| *link < MTU_MIN).map(|link| judge_mtu(&name, link, 0));
            return [unreachable(&name, address, &error)].into_iter().chain(too_small).collect();
        }
    };
    let rtt = connection.rtt().as_secs_f64() * 1e3;
    let mut findings = vec![Finding::ok(REACHABILITY, format!("{name} at {address} answers in {rtt:.1} ms"))];
    if let Some(link) = link {
        findings.push(judge_mtu(&name, link, discover_mtu(&connection, link).await));
    }
    connection.close("the check is done");
    if has_clock {
        findings.push(match monitor.clock(address).await {
            Ok((theirs, rtt)) => {
                let ours = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
                let theirs = theirs.seconds as f64 + f64::from(theirs.nanoseconds) / 1e9;
                judge_clock(&name, ours - theirs, rtt.as_secs_f64())
            }
            Err(why) => {
                Finding::warning("clock", format!("that of {name} was not read: {why}"), "Run this again.")
            }
        });
    }
    findings
}

fn unreachable(name: &str, address: SocketAddr, error: &TransportError) -> Finding {
    let cure = match error {
        TransportError::Refused { .. } | TransportError::RefusedByPeer { .. } => {
            "Both sides need valid certificates of one cluster, the same protocol version, and correct clocks.".to_owned()
        }
        _ if crate::chart::is_pod() => format!(
            "Run 'kubectl describe' on the server's pod, and let UDP port {} through the NetworkPolicies.",
            address.port()
        ),
        _ => format!(
            "Start the server, or let UDP port {} through the firewalls. If its address has changed, run 'zabfs machine set-address' there.",
            address.port()
        ),
    };
    Finding::error(REACHABILITY, format!("{name}: {error}"), cure)
}

fn fills(link: u16, datagram: u16) -> bool {
    link > NETWORK_MTU_MAX || datagram.saturating_add(MTU_SLACK) >= link
}

/// The largest datagram that has reached the server.
async fn discover_mtu(connection: &Connection, link: u16) -> u16 {
    let deadline = Instant::now() + DISCOVERY_TIMEOUT;
    while !fills(link, connection.mtu()) && Instant::now() < deadline {
        sleep(DISCOVERY_POLL).await;
    }
    connection.mtu()
}

fn judge_mtu(name: &str, link: u16, datagram: u16) -> Finding {
    const CHECK: &str = "mtu";
    let route = format!("the route to {name} has MTU {link}");
    if link < MTU_MIN {
        Finding::error(
            CHECK,
            format!("{route}, too small for QUIC"),
            "Raise the MTU of that link to at least 1280.",
        )
    } else if fills(link, datagram) {
        Finding::ok(CHECK, route)
    } else {
        Finding::warning(
            CHECK,
            format!("{route}, but only datagrams of up to {datagram} bytes arrive, which costs throughput"),
            "Set the same MTU on both hosts and on every switch between them.",
        )
    }
}

/// `difference` is this host's clock minus the server's, which was read up to `rtt` earlier.
fn judge_clock(name: &str, difference: f64, rtt: f64) -> Finding {
    const CHECK: &str = "clock";
    let (offset, precision) = (difference - rtt / 2.0, rtt / 2.0);
    let direction = if offset < 0.0 { "behind" } else { "ahead of" };
    let message = format!("this host is {:.3} s {direction} {name}", offset.abs());
    match offset.abs() - precision {
        OFFSET_ERROR.. => {
            Finding::error(CHECK, format!("{message}, so new certificates may be refused"), CLOCK_CURE)
        }
        OFFSET_WARNING.. => {
            Finding::warning(CHECK, format!("{message}, so file times will look wrong"), CLOCK_CURE)
        }
        _ => Finding::ok(CHECK, message),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn jumbo_frames_must_arrive() {
        for (link, datagram, level) in [
            (1500, 1452, Level::Ok),
            (9000, 8940, Level::Ok),
            (9000, 1452, Level::Warning),
            (65535, 1200, Level::Ok),
            (1000, 0, Level::Error),
        ] {
            assert_eq!(judge_mtu("it", link, datagram).level, level, "{link} {datagram}");
        }
    }

    #[test]
    fn a_slow_answer_is_no_clock_offset() {
        assert_eq!(judge_clock("it", 2.9, 3.0).level, Level::Ok);
        assert_eq!(judge_clock("it", 2.9, 0.001).level, Level::Warning);
        let behind = judge_clock("it", -90.0, 0.0);
        assert!(behind.level == Level::Error && behind.message.contains("90.000 s behind it"), "{behind:?}");
    }
}
