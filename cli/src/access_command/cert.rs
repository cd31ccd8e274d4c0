//! `zabfs cert list|revoke|unrevoke|refusals|export-ca`.

use super::{Listing, limits_text};
use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::{init_command, runtime};
use anyhow::bail;
use clap::Subcommand;
use futures_util::future::join_all;
use protocol::access::{AccessRefusals, Holder, machine_of};
use protocol::identity::Authority;
use protocol::text::{escape_path, escape_word};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCertCommand {
    /// Show the certificates that the cluster has a record of
    List(Listing),
    /// Lock a certificate out, or all of a machine: its connections are closed and its sessions ended
    Revoke {
        #[command(flatten)]
        client: ClientArguments,
        /// The name of a certificate or a machine
        name: String,
        /// The cluster has no record of NAME: it is from 'zabfs cert issue', or joined after a backup that was restored
        #[arg(long)]
        unlisted: bool,
    },
    /// Accept a revoked certificate again
    Unrevoke {
        #[command(flatten)]
        client: ClientArguments,
        /// The name of the certificate
        name: String,
    },
    /// Count the tokens, certificates and requests that the metadata servers have refused since they started
    Refusals(Listing),
    /// Copy the authority out of a cluster that machines join, to restore a backup after losing all metadata servers
    ExportCa {
        #[command(flatten)]
        client: ClientArguments,
        /// OUT/ca is written, for 'zabfs cert issue --dir OUT'
        out: PathBuf,
    },
}

impl ClusterCertCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        runtime::block_on_local(async {
            match self {
                Self::List(listing) => list(&listing).await?,
                Self::Revoke { client, name, unlisted } => revoke(&client, name.trim(), unlisted).await?,
                Self::Unrevoke { client, name } => {
                    Admin::new(&client)?.unrevoke(name.trim().to_owned()).await?;
                    println!("{} is accepted again", escape_word(name.trim()));
                }
                Self::Refusals(listing) => refusals(&listing).await?,
                Self::ExportCa { client, out } => export(&client, &out).await?,
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// A time in seconds since 1970, in a table.
pub(crate) fn date_cell(seconds: Option<i64>) -> String {
    // The last second of the year 9999.
    let time = seconds
        .map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds.clamp(0, 253_402_300_799).unsigned_abs()));
    time.map_or("?".to_owned(), |time| humantime::format_rfc3339_seconds(time).to_string())
}

async fn list(listing: &Listing) -> anyhow::Result<()> {
    #[derive(serde::Serialize)]
    struct Listed {
        #[serde(flatten)]
        holder: Holder,
        issued: Option<i64>,
        expires: Option<i64>,
        /// Its authority has been replaced.
        outdated: bool,
    }
    let admin = Admin::new(&listing.client)?;
    let (mut all, ends) = (admin.certificates().await?, admin.expiries().await);
    // A restored cluster learns of a machine when that checks in, which a mount does once a minute.
    let mut names: BTreeSet<String> = all.iter().map(|holder| holder.name.clone()).collect();
    for name in admin.status().await?.sessions.into_iter().map(|session| session.certificate) {
        if let Some(machine) = machine_of(&name).filter(|_| names.insert(name.clone())) {
            let holder = Holder { machine: Some(machine.to_owned()), name, ..Holder::default() };
            all.push(holder);
        }
    }
    let locked_out = admin.locked_out().await;
    let dated = |holder: Holder| {
        let (expires, outdated) = (ends.get(&holder.name).copied(), locked_out.contains(&holder.name));
        Listed { issued: expires.map(|end| end - holder.lifetime_s.cast_signed()), expires, outdated, holder }
    };
    let (all, now): (Vec<Listed>, _) =
        (all.into_iter().map(dated).collect(), crate::metadata_backup_command::now().seconds);
    listing.print(
        &all,
        ["name", "role", "machine", "state", "limits", "issued", "expires"],
        |Listed { holder, issued, expires, outdated }| {
            let limits = holder
                .machine
                .as_ref()
                .and(holder.role)
                .map(|_| limits_text(holder.read_only, &holder.scope));
            let state = match expires {
                _ if holder.revoked => "revoked",
                Some(end) if *end < now => "expired",
                _ if *outdated => "outdated",
                _ => "accepted",
            };
            [
                escape_word(&holder.name).to_string(),
                holder.role.map_or("?", |role| role.as_str()).to_owned(),
                escape_word(holder.machine.as_deref().unwrap_or("-")).to_string(),
                state.to_owned(),
                limits.unwrap_or_else(|| "?".to_owned()),
                date_cell(*issued),
                date_cell(*expires),
            ]
        },
    )
}

async fn revoke(client: &ClientArguments, name: &str, unlisted: bool) -> anyhow::Result<()> {
    let issued = client.directory().and_then(|dir| init_command::issued(&dir).ok()).unwrap_or_default();
    let unlisted = unlisted || issued.iter().any(|(.., issued)| issued == name);
    let admin = Admin::new(client)?;
    let names = admin.revoke(name.to_owned(), unlisted).await?;
    names.iter().for_each(|name| println!("{} is revoked", escape_word(name)));
    let is_left = |holder: &Holder| !holder.revoked && holder.machine.as_deref() == Some(name);
    if admin.certificates().await?.iter().any(is_left) {
        bail!(
            "the machine {} is not locked out; revoke its certificates by the names in 'zabfs cert list'",
            escape_word(name)
        );
    }
    Ok(())
}

async fn refusals(listing: &Listing) -> anyhow::Result<()> {
    let admin = Admin::new(&listing.client)?;
    let servers = admin.status().await?.metadata;
    let asked = servers.iter().map(async |server| admin.at(server.address).refusals().await);
    let mut sum = AccessRefusals::default();
    for (server, answer) in servers.iter().zip(join_all(asked).await) {
        match answer {
            Ok(counts) => sum = sum + counts,
            _ => {
                eprintln!("zabfs: warning: metadata server {} did not answer, and is not counted", server.id)
            }
        }
    }
    let counts = serde_json::to_value(sum)?;
    if listing.json {
        println!("{counts:#}");
    } else {
        counts.as_object().into_iter().flatten().for_each(|(name, count)| println!("{name:<21} {count}"));
    }
    Ok(())
}

async fn export(client: &ClientArguments, out: &Path) -> anyhow::Result<()> {
    let admin = Admin::new(client)?;
    let pem = admin.authority().await?;
    let all = admin.certificates().await?;
    let ca = out.join("ca");
    let authority = Authority::import(&pem)?;
    let is_earlier =
        |old: Authority| old.cluster() == authority.cluster() && authority.trust().succeeds(old.trust());
    if Authority::open(&ca).is_ok_and(is_earlier) {
        std::fs::remove_file(ca.join("ca.key"))?;
    }
    authority.write_to(&ca)?;
    // An earlier export also lists the certificates that were issued with it.
    let list = ca.join(init_command::ISSUED_FILE);
    let mut issued = BTreeSet::from_iter(
        protocol::text::read(&list).unwrap_or_default().lines().map(|line| format!("{line}\n")),
    );
    issued.extend(
        all.iter().filter_map(|holder| Some(format!("{} {} {}\n", holder.role?, holder.id, holder.name))),
    );
    std::fs::write(list, String::from_iter(issued))?;
    println!("The authority is in {}. Keep it offline: its key can issue any identity.", escape_path(&ca));
    Ok(())
}
