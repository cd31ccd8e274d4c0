//! The map of a running cluster.

use super::map_file::{Target, exact_text, read_map};
use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::runtime;
use anyhow::bail;
use protocol::meta::{CRUSH_BYTES_MAX, CrushChange};
use std::io::Write;
use std::path::PathBuf;

/// Arguments of `zabfs crush get`.
#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    client: ClientArguments,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `zabfs crush set`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    client: ClientArguments,
    /// A map: crushtool's text format, or its binary form. Device N is data server N
    file: PathBuf,
    /// Only check it, and say how much would move
    #[arg(long)]
    dry_run: bool,
}

impl GetArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let text = runtime::block_on_local(async { Ok(Admin::new(&self.client)?.crush().await?) })?;
        self.target.write(text.as_bytes())
    }
}

impl SetArgs {
    pub(super) fn write(self, out: &mut impl Write) -> anyhow::Result<()> {
        let (text, dry_run) = (exact_text(&read_map(&self.file)?)?, self.dry_run);
        if text.len() > CRUSH_BYTES_MAX {
            bail!(
                "{} has {} bytes as text; a cluster takes {CRUSH_BYTES_MAX}",
                self.file.display(),
                text.len()
            );
        }
        let CrushChange { replicas, moving } =
            runtime::block_on_local(async { Ok(Admin::new(&self.client)?.set_crush(text, dry_run).await?) })?;
        if dry_run {
            writeln!(out, "the cluster would take this map; {moving} of {replicas} replicas would move")?;
        } else {
            writeln!(
                out,
                "the cluster has this map; {moving} of {replicas} replicas move, which 'zabfs recovery wait' waits for"
            )?;
        }
        Ok(())
    }
}
