//! `zabfs snapshot import`.

use super::catalog::Catalog;
use super::connect;
use super::restore::as_path;
use super::transfer::{allow_deep_trees, show};
use crate::client_arguments::ClientArguments;
use crate::progress::Progress;
use crate::tree_command::path;
use anyhow::{Result, ensure};
use backup::import::{Event, Options};
use clap::Args;
use fs_client::status_text::bytes;
use protocol::coordination::watch::is_within;
use protocol::text::{escape, escape_path};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct Import {
    /// A local directory that 'mirror' or 'receive' has written, or that was restored from the backup of a job ('run')
    mirror: PathBuf,
    /// A missing or empty directory: on a mount, or from the root of the file system
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Only check, and name what cannot be brought back
    #[arg(long)]
    dry_run: bool,
    /// Take a directory that is not the top of a restored backup, such as a part of one
    #[arg(long)]
    unmarked: bool,
}

impl Import {
    pub(super) async fn run(&self, catalog: &Catalog, arguments: &ClientArguments) -> Result<()> {
        ensure!(catalog.meta.is_administrator(), "only administrators import mirrors");
        let (place, mirror) =
            (path::new_in_tree(&catalog.meta, &self.directory).await?, escape_path(&self.mirror));
        let inside = path::on_this_cluster(&catalog.meta, &self.mirror).await;
        ensure!(
            inside.is_none_or(|inside| !is_within(&place, &inside)),
            "{} is inside {mirror}",
            escape(&place)
        );
        allow_deep_trees();
        let (client, mut progress) = (connect(arguments, "zabfs-import").await?, Progress::on_stderr());
        let mut report = |event| match event {
            Event::Progress(done, all) => show(&mut progress, done, all),
            Event::Omitted(path, cause) => {
                progress.eprint(&format!("zabfs: not brought back: {path}: {cause}"))
            }
            Event::Notice(path, notice) => {
                progress.eprint(&format!("zabfs: warning: {mirror}/{path}: {notice}"))
            }
        };
        let options = Options { is_dry: self.dry_run, may_be_unmarked: self.unmarked };
        let imported = backup::import::run(
            (&client, &catalog.znodes),
            [&self.mirror, as_path(&place)],
            options,
            &mut report,
        )
        .await;
        progress.clear();
        let closed = client.close().await;
        let (work, omissions) = imported?;
        closed?;
        ensure!(
            omissions == 0,
            "all of {mirror} {} imported except what is named above",
            if self.dry_run { "can be" } else { "is" }
        );
        let verb = if self.dry_run { "Would import" } else { "Imported" };
        println!("{verb} {} entries with {} into {}.", work.files, bytes(work.bytes), escape(&place));
        Ok(())
    }
}
