//! `zabfs s3 key`.

use crate::access_command::Listing;
use crate::client_arguments::ClientArguments;
use crate::znode_session::with_session;
use anyhow::Context as _;
use clap::{Args, Subcommand};
use fs_client::meta::MetaClient;
use protocol::object::{AccessKey, KeyRequest, KeyTerms};
use protocol::text::{escape, escape_word};
use rustix::process::{getegid, geteuid};
use rustix::rand::{GetRandomFlags, getrandom};
use serde::Serialize;
use std::process::{Command, ExitCode};

#[derive(Debug, Subcommand)]
pub(super) enum KeyCommand {
    /// Make a key, and print it as two lines for the environment; its secret is shown only now
    Create(Create),
    /// List the keys
    List(Listing),
    /// Delete a key; every gateway refuses it at once
    Delete {
        /// Its name or id
        name: String,
        #[command(flatten)]
        client: ClientArguments,
    },
}

#[derive(Debug, Args)]
pub(super) struct Create {
    /// For people
    name: String,
    /// It opens only this bucket; may be repeated [default: all buckets, and it may make and remove them]
    #[arg(long, value_name = "BUCKET", value_delimiter = ',')]
    bucket: Vec<String>,
    /// It changes nothing
    #[arg(long)]
    read_only: bool,
    /// It adds objects, but replaces and deletes none
    #[arg(long, conflicts_with = "read_only")]
    append_only: bool,
    /// It may still replace and delete keys with this prefix, such as locks/ for restic; may be repeated
    #[arg(long, value_name = "PREFIX", requires = "append_only")]
    exempt: Vec<String>,
    /// Read an existing id and secret from standard input
    #[arg(long)]
    import: bool,
    /// Who owns the files that it makes: a user of this machine, or UID:GID [default: this process's user]
    #[arg(long, value_name = "USER", value_parser = parse_owner)]
    owner: Option<(u32, u32)>,
    #[command(flatten)]
    client: ClientArguments,
}

/// A key as it is listed.
#[derive(Serialize)]
struct Shown {
    name: String,
    id: String,
    buckets: Vec<String>,
    read_only: bool,
    append_only: bool,
    exempt: Vec<String>,
    uid: u32,
    gid: u32,
}

fn parse_owner(text: &str) -> Result<(u32, u32), String> {
    let id = |flag| {
        let output = Command::new("id").args([flag, "--", text.trim()]).output().ok()?;
        String::from_utf8(output.stdout).ok()?.trim().parse().ok()
    };
    let found = match text.split_once(':') {
        Some((uid, gid)) => uid.trim().parse().ok().zip(gid.trim().parse().ok()),
        None => id("-u").zip(id("-g")),
    };
    found.ok_or_else(|| "give a user of this machine, or two numbers as UID:GID".to_owned())
}

fn random_hex<const BYTES: usize>() -> anyhow::Result<String> {
    let mut bytes = [0; BYTES];
    getrandom(&mut bytes, GetRandomFlags::empty()).context("cannot get random numbers")?;
    Ok(hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower))
}

/// A key for all buckets, whose files belong to this process's user.
fn generate(name: &str) -> anyhow::Result<AccessKey> {
    let (id, owner) =
        (format!("ZK{}", random_hex::<9>()?.to_uppercase()), (geteuid().as_raw(), getegid().as_raw()));
    Ok(AccessKey {
        name: name.trim().to_owned(),
        id,
        secret: random_hex::<20>()?,
        owner,
        ..AccessKey::default()
    })
}

fn with_admin<T>(
    client: &ClientArguments,
    body: impl AsyncFnOnce(&MetaClient) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    with_session(client.resolve(&["admin", "client"])?, async |znodes, _| body(znodes.session()).await)
}

/// By name, without their secrets.
async fn all(meta: &MetaClient) -> anyhow::Result<Vec<AccessKey>> {
    let mut keys: Vec<AccessKey> = Vec::new();
    loop {
        let page = meta
            .access_keys(KeyRequest::List(keys.last().map(|key| key.id.clone()).unwrap_or_default()))
            .await?;
        if page.is_empty() {
            keys.sort_by(|a, b| a.name.cmp(&b.name));
            return Ok(keys);
        }
        keys.extend(page);
    }
}

/// The key of this name, which is made if there is none.
pub(super) fn ensure(client: &ClientArguments, name: &str) -> anyhow::Result<AccessKey> {
    with_admin(client, async |meta| {
        if let Some(old) = all(meta).await?.into_iter().find(|key| key.name == name) {
            return meta
                .access_keys(KeyRequest::Find(old.id))
                .await?
                .pop()
                .context("the access key has just been deleted");
        }
        let key = generate(name)?;
        meta.access_keys(KeyRequest::Add(key.clone())).await?;
        Ok(key)
    })
}

impl KeyCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Create(create) => create.run()?,
            Self::List(listing) => list(&listing)?,
            Self::Delete { name, client } => with_admin(&client, async |meta| {
                let found = all(meta)
                    .await?
                    .into_iter()
                    .find(|key| [&key.name, &key.id].contains(&&name.trim().to_owned()));
                let key = found.with_context(|| {
                    format!("no access key is named '{}'; see 'zabfs s3 key list'", escape(&name))
                })?;
                meta.access_keys(KeyRequest::Delete(key.id)).await?;
                println!("the access key '{}' is deleted", escape(&key.name));
                Ok(())
            })?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Create {
    fn run(self) -> anyhow::Result<()> {
        let mut key = generate(&self.name)?;
        let plain =
            |bucket: &String| bucket.trim().trim_start_matches("s3://").trim_end_matches('/').to_owned();
        (key.buckets, key.read_only) = (self.bucket.iter().map(plain).collect(), self.read_only);
        key.owner = self.owner.unwrap_or(key.owner);
        if self.import {
            (key.id, key.secret) = super::key_import::read(std::io::stdin())?;
        }
        let mut terms =
            KeyTerms { generation: u64::from_str_radix(&random_hex::<8>()?, 16)?, ..KeyTerms::default() };
        let exempt =
            self.exempt.iter().map(|prefix| prefix.trim_start_matches('/').trim_end_matches('*').to_owned());
        terms.append_only = self.append_only.then(|| exempt.collect());
        let request = match self.import || self.append_only {
            true => KeyRequest::AddWithTerms(key.clone(), terms),
            false => KeyRequest::Add(key.clone()),
        };
        with_admin(&self.client, async |meta| Ok(meta.access_keys(request).await?))?;
        println!("AWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}", key.id, key.secret);
        Ok(())
    }
}

fn list(listing: &Listing) -> anyhow::Result<()> {
    let keys = with_admin(&listing.client, async |meta| {
        let mut keys = Vec::new();
        for AccessKey { name, id, buckets, read_only, owner: (uid, gid), .. } in all(meta).await? {
            let exempt = meta.access_key(id.clone()).await?.and_then(|(_, terms)| terms?.append_only);
            let (append_only, exempt) = (exempt.is_some(), exempt.unwrap_or_default());
            keys.push(Shown { name, id, buckets, read_only, append_only, exempt, uid, gid });
        }
        Ok(keys)
    })?;
    listing.print(&keys, ["name", "id", "access", "owner", "buckets"], |key| {
        let buckets: Vec<_> = key.buckets.iter().map(|bucket| escape_word(bucket).to_string()).collect();
        [
            escape_word(&key.name).to_string(),
            escape_word(&key.id).to_string(),
            if key.read_only {
                "read-only"
            } else if key.append_only {
                "append-only"
            } else {
                "read-write"
            }
            .to_owned(),
            format!("{}:{}", key.uid, key.gid),
            if buckets.is_empty() { "(all)".to_owned() } else { buckets.join(",") },
        ]
    })
}
