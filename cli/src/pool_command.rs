//! `zabfs pool`: pools of a cluster, as an administrator sees and changes them.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::{cold, runtime};
use anyhow::{Context as _, anyhow, bail};
use clap::{Args, Subcommand};
use fs_client::status_text::{bytes, pool_text};
use protocol::cold::{PoolState, Setting};
use protocol::meta::{PoolChange, PoolSettings, PoolStatus, SERVER_DOMAIN};
use protocol::units;
use std::process::ExitCode;

/// Pools: list, show, create, change, remove
#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// Show every pool
    List(ListCommand),
    /// Show one pool
    Show(ShowCommand),
    /// Make a pool; directories choose it with 'setfattr -n zabfs.pool -v POOL DIR'
    Create(Box<CreateCommand>),
    /// Change settings of a pool while it is in use: size, min_size, pg_num, rule, failure_domain, class, chunk_size, inline_limit;
    /// for cold data: erasure=K+M|off, compression=zstd|off, cold_after=DURATION, cold_class=CLASS|none, per_domain=N|auto
    Set(SetCommand),
    /// Remove a pool that no file and no directory names
    Remove(RemoveCommand),
}

/// Show every pool
#[derive(Debug, Args)]
pub(crate) struct ListCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// As JSON
    #[arg(long)]
    json: bool,
}

/// Show one pool
#[derive(Debug, Args)]
pub(crate) struct ShowCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Its name
    name: String,
    /// As JSON
    #[arg(long)]
    json: bool,
}

/// Make a pool
#[derive(Debug, Args)]
pub(crate) struct CreateCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Its name: letters, digits, '-', '_' and '.'
    name: String,
    /// Replicas [default: as the default pool]
    #[arg(long)]
    size: Option<u32>,
    /// Replicas that must be up to date for writing [default: one less than size]
    #[arg(long)]
    min_size: Option<u32>,
    /// Placement groups; a power of two. The number can be raised later [default: 32]
    #[arg(long)]
    pg_num: Option<u32>,
    /// A rule of the cluster's CRUSH map, see 'zabfs crush get' [default: as the default pool]
    #[arg(long, conflicts_with_all = ["failure_domain", "class"])]
    rule: Option<String>,
    /// What two replicas must not share: host, server, or another type that the CRUSH map has a rule for
    #[arg(long)]
    failure_domain: Option<String>,
    /// Take only devices of this class, see 'zabfs data class'
    #[arg(long)]
    class: Option<String>,
    /// Bytes per chunk; a power of two, such as 512K or 8MiB [default: 4M]
    #[arg(long, value_parser = units::bytes::<u32>)]
    chunk_size: Option<u32>,
    /// Largest file that stays in the namespace, in bytes or as a size such as 8K [default: 16K]
    #[arg(long, value_parser = units::bytes::<u32>)]
    inline_limit: Option<u32>,
    /// Erasure-code cold data in K data and M parity fragments, such as 4+2 [default: off]
    #[arg(long, value_name = "K+M")]
    erasure: Option<String>,
    /// Compress cold data [default: off]
    #[arg(long, value_name = "zstd")]
    compression: Option<String>,
    /// Data is cold after so long without a change [default: 1h]
    #[arg(long, value_name = "DURATION")]
    cold_after: Option<String>,
    /// Put fragments on devices of this class [default: that of the replicas]
    #[arg(long, value_name = "CLASS")]
    cold_class: Option<String>,
    /// Most fragments of a stripe in one failure domain [default: the fewest that fit]
    #[arg(long, value_name = "N")]
    per_domain: Option<String>,
}

/// Change settings of a pool
#[derive(Debug, Args)]
pub(crate) struct SetCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Its name
    name: String,
    /// What changes: 'size 3', or several at once as 'size=2 min_size=1'. class 'none' means all devices
    #[arg(required = true, value_name = "SETTING VALUE")]
    settings: Vec<String>,
}

/// Remove a pool
#[derive(Debug, Args)]
pub(crate) struct RemoveCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Its name
    name: String,
}

impl PoolCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        runtime::block_on_local(async {
            match self {
                Self::List(list) => list.run().await?,
                Self::Show(show) => show.run().await?,
                Self::Create(create) => create.run().await?,
                Self::Set(set) => {
                    let (settings, policy) = parse_settings(&set.settings)?;
                    let effect = match settings.chunk_size {
                        Some(_) => "files that exist keep the size of their chunks",
                        None => "groups move one safe step at a time",
                    };
                    let coded =
                        order(&set.client, PoolChange::Set { name: set.name.clone(), settings }, policy)
                            .await?;
                    println!("pool {} is changed; {}", set.name, coded.as_deref().unwrap_or(effect));
                    if coded.is_some() {
                        println!(
                            "files convert in the background; 'zabfs pool show {}' shows the progress",
                            set.name
                        );
                    }
                }
                Self::Remove(remove) => {
                    order(&remove.client, PoolChange::Remove { name: remove.name.clone() }, Vec::new())
                        .await?;
                    println!("pool {} is removed", remove.name);
                }
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

async fn pools(client: &ClientArguments) -> anyhow::Result<Vec<PoolStatus>> {
    Ok(Admin::new(client)?.status().await?.pools)
}

/// Has the leader change a pool, and shows its warnings. With `settings` for cold data, returns their effect.
async fn order(
    client: &ClientArguments,
    change: PoolChange,
    settings: Vec<Setting>,
) -> anyhow::Result<Option<String>> {
    let (effect, warnings) = Admin::new(client)?.change_pool(change, settings).await?;
    warnings.iter().for_each(|warning| eprintln!("zabfs: note: {warning}"));
    Ok(effect)
}

/// The output of `pool show --json`.
#[derive(serde::Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    pool: &'a PoolStatus,
    cold: Option<serde_json::Value>,
}

impl ListCommand {
    async fn run(self) -> anyhow::Result<()> {
        let pools = pools(&self.client).await?;
        if self.json {
            println!("{}", serde_json::to_string_pretty(&pools)?);
            return Ok(());
        }
        println!("{:>4}  pool", "id");
        for pool in &pools {
            println!("{:>4}  {}", pool.id.0, pool_text(pool));
        }
        Ok(())
    }
}

impl ShowCommand {
    async fn run(self) -> anyhow::Result<()> {
        let admin = Admin::new(&self.client)?;
        let status = admin.status().await?;
        let (pools, has_leader) = (&status.pools, status.leader == Some(status.answered_by));
        let Some(pool) = pools.iter().find(|pool| pool.name == self.name) else {
            let names: Vec<&str> = pools.iter().map(|pool| pool.name.as_str()).collect();
            bail!("there is no pool '{}'; there are {}", self.name, names.join(", "));
        };
        let state: Option<PoolState> =
            if has_leader { admin.cold_status().await?.pools.remove(&pool.id) } else { None };
        if self.json {
            println!(
                "{}",
                serde_json::to_string_pretty(&Shown { pool, cold: state.as_ref().map(cold::json) })?
            );
            return Ok(());
        }
        println!("name            {}", pool.name);
        println!("id              {}", pool.id);
        println!("size            {}", pool.size);
        println!("min_size        {}", pool.min_size);
        match pool.groups_to_come() {
            0 => println!("pg_num          {}", pool.pg_num),
            more => println!("pg_num          {} ({more} of them are still to be split off)", pool.pg_num),
        }
        println!("rule            {}", pool.rule);
        println!("failure_domain  {}", pool.failure_domain);
        println!("class           {}", pool.class.as_deref().unwrap_or("none"));
        println!("chunk_size      {}", bytes(pool.chunk_size.into()));
        println!("inline_limit    {}", bytes(pool.inline_limit.into()));
        println!("objects         {} ({})", pool.objects, bytes(pool.bytes));
        if let Some(inodes) = pool.inodes {
            println!("inodes          {inodes}");
        }
        for (state, count) in &pool.groups {
            println!("groups          {count} {state}");
        }
        for (name, value) in cold::lines(state.as_ref(), &pool.failure_domain).iter().filter(|_| has_leader) {
            println!("{name:<15} {value}");
        }
        Ok(())
    }
}

impl CreateCommand {
    async fn run(self) -> anyhow::Result<()> {
        let settings = PoolSettings {
            size: self.size,
            min_size: self.min_size,
            pg_num: self.pg_num,
            rule: self.rule,
            failure_domain: self.failure_domain.as_deref().map(domain),
            class: self.class.as_deref().map(class),
            chunk_size: self.chunk_size,
            inline_limit: self.inline_limit,
        };
        let given = [
            ("erasure", self.erasure),
            ("compression", self.compression),
            ("cold_after", self.cold_after),
            ("cold_class", self.cold_class),
            ("per_domain", self.per_domain),
        ];
        let policy: Result<_, _> =
            given.into_iter().filter_map(|(name, value)| Setting::parse(name, &value?)).collect();
        let change = PoolChange::Create { name: self.name.clone(), settings };
        let effect = order(&self.client, change, policy.map_err(|why| anyhow!(why))?).await?;
        println!(
            "pool {name} is made; 'setfattr -n zabfs.pool -v {name} DIR' gives it to what is made in DIR from then on",
            name = self.name
        );
        effect.iter().for_each(|effect| println!("{effect}"));
        Ok(())
    }
}

fn class(name: &str) -> Option<String> {
    (name != "none").then(|| name.to_owned())
}

/// The device's type has Ceph's name in CRUSH maps.
fn domain(name: &str) -> String {
    if name == "osd" { SERVER_DOMAIN } else { name }.to_owned()
}

/// Reads 'NAME VALUE' pairs or 'NAME=VALUE's.
fn parse_settings(words: &[String]) -> anyhow::Result<(PoolSettings, Vec<Setting>)> {
    let pairs: Vec<(&str, &str)> = if words.iter().all(|word| word.contains('=')) {
        words.iter().filter_map(|word| word.split_once('=')).collect()
    } else if words.len().is_multiple_of(2) {
        words.as_chunks().0.iter().map(|[name, value]| (name.as_str(), value.as_str())).collect()
    } else {
        bail!("write a setting and its value, for instance 'size 3', or several as 'size=2 min_size=1'");
    };
    let (mut settings, mut policy) = (PoolSettings::default(), Vec::new());
    for (name, value) in pairs {
        let number = || value.parse::<u32>().with_context(|| format!("{name} is a number, not '{value}'"));
        let size = || units::bytes(value).map_err(|why| anyhow!("{name}: {why}"));
        match name {
            "size" => settings.size = Some(number()?),
            "min_size" => settings.min_size = Some(number()?),
            "pg_num" => settings.pg_num = Some(number()?),
            "chunk_size" => settings.chunk_size = Some(size()?),
            "inline_limit" => settings.inline_limit = Some(size()?),
            "class" => settings.class = Some(class(value)),
            "failure_domain" => settings.failure_domain = Some(domain(value)),
            "rule" => settings.rule = Some(value.to_owned()),
            _ if let Some(setting) = Setting::parse(name, value) => {
                policy.push(setting.map_err(|why| anyhow!(why))?)
            }
            _ => bail!(
                "there is no setting '{name}'; there are size, min_size, pg_num, rule, failure_domain, class, chunk_size, \
                 inline_limit, erasure, compression, cold_after, cold_class, per_domain"
            ),
        }
    }
    Ok((settings, policy))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn settings_come_as_pairs_or_with_equals_signs() {
        let expected = PoolSettings { size: Some(2), min_size: Some(1), ..PoolSettings::default() };
        assert_eq!(parse_settings(&words("size 2 min_size 1")).expect("pairs").0, expected);
        assert_eq!(parse_settings(&words("size=2 min_size=1")).expect("equals signs").0, expected);
        let other =
            parse_settings(&words("failure_domain osd class none inline_limit 8K")).expect("others").0;
        assert_eq!(other.failure_domain.as_deref(), Some(SERVER_DOMAIN));
        assert_eq!((other.class, other.inline_limit), (Some(None), Some(8192)));
        let sizes = parse_settings(&words("chunk_size=8MiB inline_limit=1.5k")).expect("sizes").0;
        assert_eq!((sizes.chunk_size, sizes.inline_limit), (Some(8 << 20), Some(1536)));
        for wrong in ["size", "size x", "colour red", "inline_limit 5G"] {
            assert!(parse_settings(&words(wrong)).is_err(), "{wrong}");
        }
    }
}
