//! The commands, and the procedure of each.

use crate::authority;
use crate::client::Client;
use crate::cluster::{drain, maintenance, membership, retirement, shutdown};
use crate::env::Env;
use crate::error::Error;
use crate::event::Operator;
use crate::machine::{address, disks, leave, rebuild, restore, setup};
use crate::plan::{Facts, Plan, Procedure};
use crate::runner::Runner;
use futures_util::future::LocalBoxFuture;
use metadata_server::backup::encryption::Keys;
use protocol::DataServerId;
use protocol::access::Token;
use protocol::identity::Role;
use protocol::meta::MetadataChange;
use protocol::transport::Host;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// What an operator orders. The fields are the flags of the `zabfs` command of that name.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "see the flags")]
pub enum Command {
    /// `zabfs bootstrap`, whose token admits so many machines for so many seconds.
    Bootstrap { site: Site, uses: u32, ttl_s: u32 },
    /// `zabfs join`
    Join { site: Site, token: Token, roles: Vec<Role>, replace: Option<String>, take_back: bool },
    /// `zabfs leave`
    Leave { force: bool },
    /// `zabfs disk add`
    AddDisks { disks: Vec<PathBuf>, take_back: bool },
    /// `zabfs disk replace`
    ReplaceDisk { old: String, new: Option<PathBuf> },
    /// `zabfs disk remove`
    RemoveDisk { disk: String },
    /// `zabfs machine set-address`
    SetAddress { address: Host, server: Option<u32> },
    /// `zabfs machine rebuild`
    Rebuild,
    /// `zabfs machine restore`
    Restore { site: Site, source: Source, lost: Vec<String>, force: bool, keys: Keys },
    /// `zabfs machine restore --follow`
    Follow { host: Option<Host>, force: bool },
    /// `zabfs machine restore --cancel`
    CancelFollow,
    /// `zabfs cert rotate-ca`. Its target may also be the directory of `zabfs init`.
    RotateAuthority {
        site: Option<PathBuf>,
        compromised: bool,
        without: Vec<String>,
        timeout: Option<Duration>,
    },
    /// `zabfs machine remove`; this and the following need only a [`Target::Cluster`].
    RemoveMachine { name: String },
    /// `zabfs data drain`
    Drain { server: DataServerId, timeout: Option<Duration> },
    /// `zabfs data remove`
    RemoveDataServer { server: DataServerId },
    /// `zabfs metadata add`, `promote`, `remove` and `replace`
    ChangeMembers { change: MetadataChange, timeout: Duration },
    /// `zabfs maintenance on` and `off`
    Maintain { host: String, on: bool, force: bool },
    /// `zabfs cluster stop`
    Stop { cancel: bool, timeout: Duration },
}

/// Where a new machine's servers go, and how it is called.
#[derive(Clone, Debug, Default)]
pub struct Site {
    /// The directory above that of the metadata server.
    pub state: PathBuf,
    /// The directories above those of the data servers; without any, `state`.
    pub disks: Vec<PathBuf>,
    /// The machine's name, instead of its host name.
    pub name: Option<String>,
    /// Where other machines reach it, if that is not to be found out.
    pub address: Option<Host>,
    /// The metadata server listens on this UDP port + 1, the data servers from this port + 101 on.
    pub base_port: u16,
    /// The [`Operator`] runs the servers, also where systemd could.
    pub foreground: bool,
}

/// What a restore goes on from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A backup.
    File(PathBuf),
    /// The machine's newest scheduled backup.
    Latest,
    /// What the machine's metadata server has.
    Survivor,
}

/// What a command works on.
pub enum Target<'a> {
    /// The machine in this directory, and its cluster.
    Machine(&'a Path),
    /// Only a cluster.
    Cluster(Client),
}

/// How far a command goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// To its end.
    Apply,
    /// Through its checks.
    DryRun,
}

/// Carries out a command, or goes on with it after an interruption. It needs a local runtime.
///
/// # Errors
/// It is refused, or a step has failed. It can be run again then.
pub fn run<'a>(
    command: &'a Command,
    target: Target<'a>,
    mode: Mode,
    operator: Rc<dyn Operator>,
) -> LocalBoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        let env = match target {
            Target::Machine(dir) => Env::real(Some(dir), operator)?,
            Target::Cluster(client) => Env { client: Some(client), ..Env::real(None, operator)? },
        };
        Runner::new(&env).run(command, mode).await
    })
}

impl Command {
    /// Makes the command's checks, and finds out where an interrupted run of it has stopped.
    pub(crate) fn begin(&self, facts: &Facts, mode: Mode) -> Plan<Box<dyn Procedure>> {
        let is_other = |command: &str| command != leave::COMMAND || !matches!(self, Self::Leave { .. });
        if let Some(entry) =
            facts.unfinished()?.iter().find(|entry| entry.is_exclusive && is_other(&entry.command))
        {
            fail!("'zabfs {}' is unfinished on this machine; run it again first", entry.command);
        }
        match self {
            Self::Bootstrap { site, uses, ttl_s } => setup::bootstrap::begin(facts, site, *uses, *ttl_s),
            Self::Join { site, token, roles, replace, take_back } => {
                let (site, token, roles, replace) =
                    (site.clone(), token.clone(), roles.clone(), replace.clone());
                setup::join::begin(
                    facts,
                    setup::join::Flags { site, token, roles, replace, take_back: *take_back },
                )
            }
            Self::Leave { force } => leave::begin(facts, *force),
            Self::AddDisks { disks, take_back } => disks::add::begin(facts, disks, *take_back),
            Self::ReplaceDisk { old, new } => disks::replace::begin(facts, old, new.as_deref(), mode),
            Self::RemoveDisk { disk } => disks::remove::begin(facts, disk),
            Self::SetAddress { address, server } => address::begin(facts, address, *server),
            Self::Rebuild => rebuild::begin(facts),
            Self::Restore { site, source, lost, force, keys } => {
                let (site, source) = (site.clone(), source.clone());
                let lost = lost.iter().map(|name| name.trim().to_owned()).collect();
                restore::begin(
                    facts,
                    restore::Flags { site, source, lost, force: *force, keys: keys.clone() },
                    mode,
                )
            }
            Self::RotateAuthority { site, compromised, without, timeout } => {
                let without = without
                    .iter()
                    .map(|name| name.trim().to_owned())
                    .filter(|name| !name.is_empty())
                    .collect();
                authority::begin(
                    facts,
                    authority::Flags { site: site.clone(), without, timeout: *timeout },
                    *compromised,
                    mode,
                )
            }
            Self::Follow { host, force } => restore::follower::begin(facts, host.clone(), *force),
            Self::CancelFollow => restore::follower::begin_cancel(facts),
            Self::RemoveMachine { name } => retirement::begin(facts, name.trim()),
            Self::Drain { server, timeout } => drain::begin(facts, *server, *timeout),
            Self::RemoveDataServer { server } => drain::begin_removal(facts, *server),
            Self::ChangeMembers { change, timeout } => membership::begin(facts, change, *timeout),
            Self::Maintain { host, on, force } => maintenance::begin(facts, host, *on, *force),
            Self::Stop { cancel, timeout } => {
                Ok(Box::new(shutdown::Stop { cancel: *cancel, timeout: *timeout }))
            }
        }
    }
}
