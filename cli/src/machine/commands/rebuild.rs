//! `zabfs machine rebuild`: a metadata server begins anew, and the others fill it.

use super::removal::connect;
use super::restore::{recertify, set_aside};
use super::{DryRun, Here};
use crate::machine::serve::{locks, wait_until_serving};
use crate::{metadata_command, runtime};
use anyhow::{Context as _, ensure};
use clap::Args;
use protocol::text::escape_path;

#[derive(Debug, Args)]
pub(crate) struct RebuildCommand {
    #[command(flatten)]
    here: Here,
    #[command(flatten)]
    dry: DryRun,
}

impl RebuildCommand {
    /// It may be run again after a failure.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let machine = self.here.open()?;
        let own = machine.metadata.clone().context("this machine has no metadata server")?;
        let status = runtime::block_on_local(async { Ok(connect(&machine.client()).await?.1) }).context(
            "a rebuild needs a leader; if most metadata servers are lost, see 'zabfs machine restore'",
        )?;
        let member = status.metadata.iter().find(|server| server.id.0 == own.id);
        let member = member
            .context("this machine's metadata server is no member; see 'zabfs machine restore --follow'")?;
        ensure!(member.role != "leader", "metadata server {} leads, so it needs no rebuild", own.id);
        // An observer may be the empty server of an interrupted run.
        let is_filled = own.is_present() && ["follower", "observer"].contains(&member.role.as_str());
        if !is_filled {
            if own.mountpoint().exists() {
                super::check_disk(own.mountpoint())?;
            }
            ensure!(
                machine.cluster_file()?.metadata.iter().any(|other| other.id != own.id),
                "cluster.json lists no other metadata server"
            );
        }
        if self.dry.ends(format_args!("metadata server {} would take the others' state", own.id)) {
            return Ok(());
        }
        if !is_filled {
            let paused = locks::pause(&machine)?;
            set_aside(&own.dir)
                .with_context(|| format!("cannot set the state in {} aside", escape_path(&own.dir)))?;
            runtime::block_on_local(recertify(&machine, &own))?;
            drop(paused);
            super::start(&machine)?;
        }
        if member.votes && !(is_filled && member.role == "follower") {
            runtime::block_on_local(metadata_command::replace_directory(&machine.client(), member.id))?;
        }
        wait_until_serving(&crate::machine::Machine { data: None, further_disks: Vec::new(), ..machine })?;
        println!("Metadata server {} has the cluster's state.", own.id);
        Ok(())
    }
}
