//! A server that is away for a while.

use std::process::Command;
use std::time::Duration;

use anyhow::Context;

use super::{Cluster, Server, Signal, Target};
use crate::programs;

/// How a server is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageKind {
    /// `kill -9`, and a new start.
    Killed,
    /// SIGSTOP, and SIGCONT.
    Frozen,
    /// Every packet from or to its port is dropped. Only within [`isolate_network`](super::isolate_network).
    CutOff,
}

/// An outage that has begun.
#[derive(Debug)]
#[must_use = "the server stays away until `end`"]
pub struct Outage<'a> {
    cluster: &'a Cluster,
    server: Server,
    kind: OutageKind,
}

impl<'a> Outage<'a> {
    /// Takes the server away.
    pub fn begin(cluster: &'a Cluster, server: Server, kind: OutageKind) -> anyhow::Result<Self> {
        match kind {
            OutageKind::Killed => drop(cluster.kill(&Target::Server(server), Signal::KILL)?),
            OutageKind::Frozen => drop(cluster.kill(&Target::Server(server), Signal::STOP)?),
            OutageKind::CutOff => {
                let port = cluster.address(server)?.port();
                nft(&format!(
                    "add table inet cut{port}; add chain inet cut{port} input {{ type filter hook input priority 0; }}; \
                     add rule inet cut{port} input udp sport {port} drop; add rule inet cut{port} input udp dport {port} drop"
                ))?;
            }
        }
        Ok(Self { cluster, server, kind })
    }

    /// Brings it back.
    pub fn end(self) -> anyhow::Result<()> {
        let Self { cluster, server, kind } = self;
        match kind {
            OutageKind::Killed => cluster.start(server),
            OutageKind::Frozen => cluster.kill(&Target::Server(server), Signal::CONT).map(drop),
            OutageKind::CutOff => nft(&format!("delete table inet cut{}", cluster.address(server)?.port())),
        }
    }
}

fn nft(commands: &str) -> anyhow::Result<()> {
    let output = programs::run(Command::new("nft").arg(commands), Duration::from_secs(30));
    output.context("run nft (package nftables)")?.success().map(drop)
}
