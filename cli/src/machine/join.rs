//! `zabfs join`: a further machine.

use super::flags::MachineFlags;
use super::serve::{self, wait_until_serving};
use super::stores::{self, Store};
use super::{Machine, Server, cluster_file, hosts, install, listed, reachability, rejoin, replace};
use crate::access_command::parse_token_role;
use crate::admin::Admin;
use crate::cluster_file::ServerEntry;
use crate::{metadata_command, runtime};
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use fs_client::meta::search::Search;
use protocol::access::{JoinRequest, Joined, Token};
use protocol::identity::{Identity, PeerIdentity, Role};
use protocol::meta::{MetaError, MetadataServers};
use protocol::transport::{HostPort, JoinError, join};
use protocol::{DataServerId, MetadataServerId, fleet};
use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

/// How long a leader is looked for.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Most bytes of a token on standard input.
const TOKEN_BYTES_MAX: u64 = 16 << 10;

#[derive(Debug, Args)]
pub(crate) struct JoinCommand {
    /// From 'zabfs bootstrap' or 'zabfs token create'; '-' reads it from standard input, which keeps it out of 'ps'
    token: String,
    /// metadata, data or client, separated by commas [default: the servers that the token allows, else client]
    #[arg(long, value_delimiter = ',', value_parser = parse_token_role)]
    role: Vec<Role>,
    /// The name of a machine that is lost for good: its servers are removed and its certificates revoked
    #[arg(long, value_name = "MACHINE")]
    replace: Option<String>,
    /// Use the stores on the disks although the cluster has revoked them, or given them up
    #[arg(long)]
    take_back: bool,
    #[command(flatten)]
    flags: MachineFlags,
}

/// A successful exchange.
pub(super) struct Admission {
    server: SocketAddr,
    ca: String,
    pub(super) joined: Joined,
}

impl JoinCommand {
    /// It may be run again after a failure, with the same token, and goes on where that left off.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let token = self.read_token()?;
        let may_replace = self.role.is_empty() || self.role.contains(&Role::Metadata);
        ensure!(self.replace.is_none() || may_replace, "--replace needs the role metadata");
        if let Some(machine) = Machine::load(&self.flags.dir)?
            .filter(|machine| !self.flags.pending_dir().exists() && rejoin::is_due(machine))
        {
            return rejoin::run(&machine, &token, self.flags.foreground);
        }
        let begun = self.flags.begin()?;
        ensure!(
            !self.flags.pending_dir().join("ca").exists(),
            "this machine has begun a cluster of its own; run 'zabfs bootstrap' again, or choose another --dir"
        );
        let mut machine = begun.map_or_else(|| self.enroll(&token), Ok)?;
        let identity =
            Identity::load(machine.identity_dirs().first().context("this machine has no certificate")?)?;
        ensure!(identity.authority() == token.authority, "this machine has begun to join another cluster");
        hosts::remember(&machine.dir, &token.servers);
        let joined = format!("{} has joined cluster {}", machine.name, identity.me().cluster);
        if !machine.has_servers() {
            self.flags.finish()?;
            install::mount_helper(&machine);
            super::upkeep::run_once(&machine);
            let path = identity.scope().subtree.as_deref().unwrap_or("/");
            let source = format!("{}:{path}", token.servers[0]);
            let source = shlex::try_quote(&source).unwrap_or_default();
            println!("{joined} as a client. Mount it with:\n\n    mount -t zabfs {source} /mnt");
            return Ok(ExitCode::SUCCESS);
        }
        let again = "this machine has its certificates, but has not finished joining; run this command again";
        runtime::block_on_local(self.prepare_disks(&mut machine)).context(again)?;
        runtime::block_on_local(self.enter_quorum(&machine)).context(again)?;
        serve::start(&machine, self.flags.foreground, || {
            let status = wait_until_serving(&machine).context(again)?;
            let machine = self.flags.add_further_disks().context(again)?;
            self.flags.finish()?;
            let metadata = machine.metadata.iter().map(|server| format!("metadata server {}", server.id));
            let servers = metadata.chain(machine.disks().map(|server| format!("data server {}", server.id)));
            println!("{joined} as {}.", servers.collect::<Vec<_>>().join(" and "));
            for away in status.away(|_| true) {
                println!("Note: {away}. If its machine is lost for good, see 'zabfs machine remove'.");
            }
            Ok(())
        })
    }

    fn read_token(&self) -> anyhow::Result<Token> {
        let mut text = self.token.clone();
        if text == "-" {
            let mut bytes = Vec::new();
            std::io::stdin()
                .take(TOKEN_BYTES_MAX)
                .read_to_end(&mut bytes)
                .context("cannot read the token")?;
            text = protocol::text::decode(&bytes).context("cannot read the token")?;
        }
        text.parse().map_err(|why: String| anyhow!(why))
    }

    /// Gets the certificates, and writes this machine's files.
    fn enroll(&self, token: &Token) -> anyhow::Result<Machine> {
        let mut request = JoinRequest::default();
        (request.secret, request.machine, request.roles) =
            (token.secret, self.flags.name()?, self.role.clone());
        if self.replace.is_some() && request.roles.is_empty() {
            request.roles = vec![Role::Metadata, Role::Data];
        }
        for role in Role::ALL {
            request.keys[role as usize] = self.flags.key(role)?.public();
        }
        let Admission { server, ca, joined } =
            runtime::block_on_local(admission(token, &request, &[])).context("cannot join")?;
        let (first, _) = joined.certificates.first().context("the cluster has issued no certificate")?;
        let has_servers =
            joined.certificates.iter().any(|(holder, _)| holder.role.is_some_and(Role::is_server));
        let ip = has_servers.then(|| self.flags.own_address(Some(server))).transpose()?.map(|(ip, _)| ip);
        let servers = listed(&joined.servers, &named_members(token, &joined.servers));
        let cluster = cluster_file(PeerIdentity::from_pem(&ca)?.cluster.to_string(), servers);
        // A repeated request keeps the name of the first.
        let name = first.machine.as_deref().unwrap_or(&request.machine);
        self.flags.install((name, ip), &ca, &joined.certificates, &cluster)
    }

    /// Takes over the stores that the disks have. One on the first disk takes the place of the new data server.
    async fn prepare_disks(&self, machine: &mut Machine) -> anyhow::Result<()> {
        let (Some(first), cluster) = (machine.data.clone(), machine.cluster_file()?.cluster) else {
            return Ok(());
        };
        reachability::check(machine, &first).await?;
        let mut unused = Some(first).filter(|first| Store::at(&first.dir, &cluster).is_none());
        for disk in self.flags.disks() {
            let taken =
                stores::take_all(machine, disk, self.take_back, unused.as_ref().map(|unused| unused.listen))
                    .await?;
            let Some((unused, kept)) = unused.take().zip(taken.into_iter().next()) else { continue };
            // An administrator's request does not say whose certificate that is.
            let own = Admin::new(&machine.client_as(kept.identity_dir()))?;
            own.fleet(fleet::Request::Retire(DataServerId(unused.id))).await?;
            machine.update(|machine| {
                machine.change_disks(|disks| disks.retain(|disk| disk.id != unused.id));
                machine.put_disk(Server { listen: unused.listen, ..kept });
            })?;
            // It has nothing but a certificate.
            std::fs::remove_dir_all(unused.identity_dir()).and_then(|()| std::fs::remove_dir(&unused.dir))?;
        }
        Ok(())
    }

    async fn enter_quorum(&self, machine: &Machine) -> anyhow::Result<()> {
        if let Some(lost) = &self.replace {
            replace::retire(machine, lost).await?;
        }
        let Some(server) = &machine.metadata else { return Ok(()) };
        metadata_command::ensure_member(&machine.client(), MetadataServerId(server.id), Some(server.listen))
            .await
            .context("cannot add the metadata server (--replace MACHINE takes the place of a lost one)")
    }
}

/// The metadata servers that the token has by host name. Blocks.
fn named_members(token: &Token, servers: &MetadataServers) -> Vec<ServerEntry<HostPort>> {
    let entry = |named: &HostPort| {
        let found = named.resolve_blocking().ok()?;
        let member =
            servers.members.iter().find(|member| member.address.is_some_and(|at| found.contains(&at)))?;
        Some(ServerEntry { id: member.id.0, address: named.clone() })
    };
    token.servers.iter().filter(|server| server.literal().is_none()).filter_map(entry).collect()
}

/// Asks the token's servers, and the leader that they name, until one decides.
pub(super) async fn admission(
    token: &Token,
    request: &JoinRequest,
    expired: &[Vec<u8>],
) -> anyhow::Result<Admission> {
    let mut search = Search::new(TIMEOUT);
    loop {
        let (mut problems, mut mismatches, mut asked) = (BTreeMap::new(), 0, 0);
        // A name is resolved only when its turn comes, so a slow lookup delays no server before it.
        let mut names = token.servers.iter();
        search.begin_round([]);
        loop {
            let Some(server) = search.next_server() else {
                let Some(named) = names.next() else { break };
                match named.resolve().await {
                    Ok(found) => search.extend_round(found),
                    Err(error) => drop(problems.insert(named.to_string(), error.to_string())),
                }
                continue;
            };
            let answer = match expired {
                [] => join(server, token.authority, request).await,
                _ => protocol::transport::rejoin(server, token.authority, request, expired).await,
            };
            let problem = match answer {
                Ok((ca, Ok(joined))) => return Ok(Admission { server, ca, joined }),
                Ok((_, Err(MetaError::Refused(why)))) => bail!("{why}"),
                Ok((_, Err(error))) => {
                    search.follow(&error);
                    error.to_string()
                }
                Err(error) => {
                    mismatches += usize::from(matches!(error, JoinError::Mismatch(_)));
                    error.to_string()
                }
            };
            asked += 1;
            problems.insert(server.to_string(), problem);
        }
        if (mismatches > 0 && mismatches == asked) || !search.pause().await {
            let problems: Vec<_> = problems.iter().map(|(server, why)| format!("{server}: {why}")).collect();
            bail!("{}", problems.join("; "));
        }
    }
}
