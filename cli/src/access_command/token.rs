//! `zabfs token`: tokens with which machines join.

use super::{Listing, ScopeFlags, limits_text};
use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::{flag_values, init_command, runtime};
use anyhow::{Context as _, anyhow};
use clap::{Args, Subcommand};
use protocol::access::{
    Enabling, Holder, LIFETIME_SECONDS, TOKEN_SECONDS_MAX, TOKEN_USES_MAX, TokenInfo, TokenTerms,
};
use protocol::identity::{Authority, Role};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Numbers that stay free for `zabfs cert issue` when joining is switched on, at least.
const OFFLINE_IDS: u32 = 50;

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print a new token for 'zabfs join'
    Create(CreateCommand),
    /// Show the tokens, without their secrets
    List(Listing),
    /// End a token before it expires
    Delete {
        #[command(flatten)]
        client: ClientArguments,
        /// From 'zabfs token list'
        id: String,
    },
    /// Switch joining on in a cluster from 'zabfs init': stores the key in CLUSTERDIR/ca on the metadata servers, for good
    Enable {
        #[command(flatten)]
        client: ClientArguments,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// What a machine may become: metadata, data or client, separated by commas [default: any; with a limit, client]
    #[arg(long, value_delimiter = ',', value_parser = parse_token_role)]
    role: Vec<Role>,
    /// How many machines it admits
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(TOKEN_USES_MAX)))]
    uses: u32,
    /// How long it is valid
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = flag_values::seconds(1..=TOKEN_SECONDS_MAX as u32))]
    ttl: u32,
    /// How long each certificate and renewal is valid [default: a year for clients, ten for the others]
    #[arg(long, value_name = "DURATION", value_parser = flag_values::seconds(*LIFETIME_SECONDS.start() as u32..=*LIFETIME_SECONDS.end() as u32))]
    lifetime: Option<u32>,
    /// A client that may only read
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    scope: ScopeFlags,
}

pub(crate) fn parse_token_role(text: &str) -> Result<Role, String> {
    let role = text.trim().to_ascii_lowercase().parse().ok().filter(|role| *role != Role::Admin);
    role.ok_or_else(|| "say metadata, data or client".to_owned())
}

impl TokenCommand {
    pub(crate) fn run(mut self) -> anyhow::Result<ExitCode> {
        if let Self::Create(CreateCommand {
            client, scope: ScopeFlags { subtree: Some(subtree), .. }, ..
        }) = &mut self
        {
            *subtree = crate::tree_command::directory_in_tree(client, subtree.as_ref())
                .context("cannot use --subtree")?;
        }
        runtime::block_on_local(async {
            match self {
                Self::Create(create) => create.run().await?,
                Self::List(listing) => list(&listing).await?,
                Self::Delete { client, id } => {
                    Admin::new(&client)?.delete_token(id.trim().to_ascii_lowercase()).await?;
                    println!("the token admits no further machine");
                }
                Self::Enable { client } => enable(&client).await?,
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

impl CreateCommand {
    async fn run(self) -> anyhow::Result<()> {
        let mut terms = TokenTerms {
            uses: self.uses,
            ttl_s: self.ttl.into(),
            lifetime_s: self.lifetime.map(u64::from),
            read_only: self.read_only,
            scope: self.scope.scope()?,
            ..TokenTerms::default()
        };
        let is_limited = terms.read_only || terms.scope.is_limited() || self.scope.subtree.is_some();
        let is_allowed = |role: &Role| match self.role[..] {
            [] => *role == Role::Client || (role.is_server() && !is_limited),
            _ => self.role.contains(role),
        };
        terms.roles = Role::ALL.into_iter().filter(is_allowed).collect();
        terms.validate().map_err(|why| anyhow!(why))?;
        let warning = match (terms.roles.contains(&Role::Metadata), terms.roles.contains(&Role::Data)) {
            (true, _) => " It gives full control of the cluster.",
            (false, true) => " A machine with a data server can also mount everything as root.",
            (false, false) => "",
        };
        let ttl = humantime::format_duration(Duration::from_secs(terms.ttl_s));
        let note =
            format!("Roles: {}. Machines: {}. Valid for {ttl}.{warning}", roles_text(&terms), terms.uses);
        println!("{}", Admin::new(&self.client)?.create_token(terms).await?);
        eprintln!("{note}");
        Ok(())
    }
}

fn roles_text(terms: &TokenTerms) -> String {
    terms.roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(",")
}

async fn list(listing: &Listing) -> anyhow::Result<()> {
    let tokens = Admin::new(&listing.client)?.tokens().await?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
    listing.print(
        &tokens,
        ["id", "roles", "used", "expires", "limits"],
        |TokenInfo { id, terms, used, expires, .. }| {
            let left = u64::try_from(expires - now).ok().filter(|left| *left > 0).map(Duration::from_secs);
            let expires =
                left.map_or("expired".to_owned(), |left| format!("in {}", humantime::format_duration(left)));
            [
                id.clone(),
                roles_text(terms),
                format!("{used}/{}", terms.uses),
                expires,
                limits_text(terms.read_only, &terms.scope),
            ]
        },
    )
}

async fn enable(client: &ClientArguments) -> anyhow::Result<()> {
    let dir = client.directory().context("give --dir CLUSTERDIR, the directory that holds ca/")?;
    let authority =
        Authority::open(&dir.join("ca")).context("run this where 'zabfs init' made the cluster")?;
    let mut enabling = Enabling::default();
    for (role, id, name) in init_command::issued(&dir)? {
        let holder = Holder { role: Some(role), id, name, ..Holder::default() };
        enabling.issued.push(holder);
    }
    let servers = enabling.issued.iter().filter(|holder| holder.role.is_some_and(Role::is_server));
    let highest = servers.map(|holder| holder.id).max().unwrap_or(0);
    let first_id = highest.saturating_add(OFFLINE_IDS).div_ceil(100).saturating_mul(100).saturating_add(1);
    (enabling.authority, enabling.first_id) = (authority.export(), first_id);
    Admin::new(client)?.enable_joining(enabling).await?;
    println!(
        "Joining is on; 'zabfs token create' makes a token. The metadata servers and their backups now hold the authority's key.\n\
         Servers that join are numbered from {first_id}: keep 'zabfs cert issue' below that."
    );
    Ok(())
}
