//! `zabfs bootstrap`: the first machine of a cluster.

use super::flags::MachineFlags;
use super::serve::{self, wait_until_serving};
use super::{Machine, cluster_file};
use crate::access_command::create_token;
use crate::admin::Admin;
use crate::cluster_file::ServerEntry;
use crate::{config_command, flag_values, runtime};
use anyhow::{Context as _, ensure};
use clap::Args;
use protocol::access::{Enabling, Holder, Request, TOKEN_SECONDS_MAX, TOKEN_USES_MAX, Token, TokenTerms};
use protocol::identity::{Authority, ClusterId, Role};
use protocol::settings::{BACKUP_INTERVAL, CACHE, FUSEBLK, Setting};
use protocol::transport::HostPort;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct BootstrapCommand {
    #[command(flatten)]
    flags: MachineFlags,
    /// How many machines the printed token admits
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=i64::from(TOKEN_USES_MAX)))]
    uses: u32,
    /// How long the token is valid
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = flag_values::seconds(1..=TOKEN_SECONDS_MAX as u32))]
    ttl: u32,
}

impl BootstrapCommand {
    /// It may be run again after a failure, and goes on where that left off.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let (begun, ca) = (self.flags.begin()?, self.flags.pending_dir().join("ca"));
        ensure!(begun.is_none() || ca.exists(), "this machine is joining a cluster; run 'zabfs join' again");
        let (ip, host) = self.flags.own_address(None)?;
        let name = begun.as_ref().map_or_else(|| self.flags.name(), |machine| Ok(machine.name.clone()))?;
        let authority =
            if ca.exists() { Authority::open(&ca)? } else { Authority::create(&ca, ClusterId::random()?)? };
        let holders = Role::ALL.map(|role| {
            let mut holder = Holder::of_machine(&name, role, 1);
            holder.lifetime_s = TokenTerms::default().lifetime_of(role);
            holder
        });
        let port = self.flags.port(Role::Metadata);
        let machine = match begun {
            Some(machine) => machine,
            None => self.install(&authority, &name, &holders, SocketAddr::new(ip, port))?,
        };
        serve::start(&machine, self.flags.foreground, || {
            let named = host.map(|host| HostPort::new(host, port));
            let token = self
                .form(&machine, &authority, &holders, named)
                .context("the cluster is not complete; run this command again")?;
            self.flags.add_further_disks().context("a disk is not added; run this command again")?;
            self.flags.finish()?;
            self.report(&authority, &token);
            Ok(())
        })
    }

    fn install(
        &self,
        authority: &Authority,
        name: &str,
        holders: &[Holder],
        address: SocketAddr,
    ) -> anyhow::Result<Machine> {
        let mut certificates = Vec::new();
        for (role, holder) in Role::ALL.into_iter().zip(holders) {
            certificates.push((holder.clone(), authority.certify(holder, &self.flags.key(role)?.public())?));
        }
        let cluster = cluster_file(
            authority.cluster().to_string(),
            vec![ServerEntry { id: 1, address: address.into() }],
        );
        self.flags.install(
            (name, Some(address.ip())),
            &authority.export().certificate,
            &certificates,
            &cluster,
        )
    }

    fn form(
        &self,
        machine: &Machine,
        authority: &Authority,
        holders: &[Holder],
        named: Option<HostPort>,
    ) -> anyhow::Result<Token> {
        wait_until_serving(machine)?;
        config_command::configure(&machine.client(), Setting::named(CACHE)?, Some("full"))?;
        if protocol::version::Version::own().newest >= protocol::version::BLOCK_MOUNTS {
            config_command::configure(&machine.client(), Setting::named(FUSEBLK)?, Some("on"))?;
        }
        let mut enabling = Enabling::default();
        (enabling.authority, enabling.issued) = (authority.export(), holders.to_vec());
        (enabling.first_id, enabling.grows_pool) = (1, true);
        let mut terms = TokenTerms::default();
        (terms.roles, terms.uses, terms.ttl_s) =
            (vec![Role::Metadata, Role::Data, Role::Client], self.uses, self.ttl.into());
        runtime::block_on_local(async {
            Admin::new(&machine.client())?.access(&Request::Enable(enabling)).await
        })?;
        // A backup from before would lack the authority.
        if protocol::version::Version::own().newest >= protocol::version::FLEET {
            config_command::configure(&machine.client(), Setting::named(BACKUP_INTERVAL)?, Some("1h"))?;
        }
        runtime::block_on_local(async {
            let admin = Admin::new(&machine.client())?;
            let mut token = create_token(&admin, terms).await?;
            let named = named.filter(|named| !token.servers.contains(named));
            token.servers = named.into_iter().chain(token.servers).collect();
            Ok(token)
        })
    }

    fn report(&self, authority: &Authority, token: &Token) {
        let ttl = humantime::format_duration(Duration::from_secs(self.ttl.into()));
        println!(
            "Cluster {} is running. It keeps only one copy of your data until more servers join, then up to three.\n\
             Mounts use cache=full: as on a local disk, a change is durable after fsync. 'zabfs config set cache strict' \
             changes that.\n\n\
             Run this on each further server, and with '--role client' on each client:\n\n    zabfs join {token}\n\n\
             The token admits {} machines within {ttl}. Keep it secret: it gives full control of the cluster.",
            authority.cluster(),
            self.uses,
        );
    }
}
