//! The map of a running cluster.

use super::map_file::{Target, exact_text, read_map};
use crate::admin::{Admin, WRONG_KIND};
use crate::client_arguments::ClientArguments;
use crate::runtime;
use anyhow::bail;
use protocol::meta::{CRUSH_BYTES_MAX, CrushChange, MetaReply, MetaRequest};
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
        match ask(&self.client, &MetaRequest::GetCrush)? {
            MetaReply::Crush(text) => self.target.write(text.as_bytes()),
            _ => bail!(WRONG_KIND),
        }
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
        let MetaReply::CrushSet(CrushChange { replicas, moving }) =
            ask(&self.client, &MetaRequest::SetCrush { text, dry_run })?
        else {
            bail!(WRONG_KIND);
        };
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

fn ask(client: &ClientArguments, request: &MetaRequest) -> anyhow::Result<MetaReply> {
    runtime::block_on_local(async { Admin::new(client)?.ask(request).await })
}
