//! `zabfs trash restore`: chooses entries by path, and restores them from the top down.

use super::path::{directory_at, in_tree, split};
use super::trash::{Trash, seconds_ago};
use crate::client_arguments::ClientArguments;
use anyhow::{Context as _, bail};
use clap::Args;
use fs_client::meta::MetaFailure;
use protocol::coordination::watch::is_within;
use protocol::text::escape;
use protocol::trash::{Action, Entry};
use protocol::{EntryName, Errno, FileKind, InodeId};
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    pub(super) client: ClientArguments,
    /// The path that the file or directory had
    path: PathBuf,
    /// The path that it gets instead
    #[arg(long, value_name = "PATH")]
    to: Option<PathBuf>,
    /// This version of PATH, as 'zabfs trash list' shows it [default: the newest]
    #[arg(long)]
    id: Option<u64>,
    /// Only what was removed within this time, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = protocol::units::seconds::<u32>)]
    since: Option<u32>,
}

impl Restore {
    pub(super) async fn run(&self, trash: Trash<'_>) -> anyhow::Result<()> {
        let from = in_tree(trash.meta, &self.path).await?;
        let to = match &self.to {
            Some(to) => in_tree(trash.meta, to).await?,
            None => from.clone(),
        };
        let entries = self.choose(&trash, &from).await?;
        let (mut restored, mut failed, mut known) = (0, 0, None);
        for (path, entry) in &entries {
            let target = moved(path, &from, &to);
            match restore(&trash, entry, &target, &mut known).await {
                Ok(()) => restored += 1,
                // Old entries go into a directory that is there. Files that are there are newer than the trash's.
                Err(MetaFailure::Errno(Errno::EEXIST))
                    if *path != from || entry.kind == FileKind::Directory => {}
                Err(failure) => {
                    eprintln!("zabfs: cannot restore {}: {failure}{}", escape(&target), advice(&failure));
                    failed += 1;
                }
            }
        }
        println!("{restored} restored, {} left in the trash", entries.len() - restored);
        match (failed, restored) {
            (0, 0) => bail!("every name is in use; --to restores to another place"),
            (0, _) => Ok(()),
            _ => bail!("{failed} could not be restored"),
        }
    }

    /// The newest entry of each path at and below `from`, and of the directories above it that are missing.
    async fn choose(&self, trash: &Trash<'_>, from: &[u8]) -> anyhow::Result<BTreeMap<Vec<u8>, Entry>> {
        let mut top = from;
        while let Some((parent, _)) = split(top).filter(|_| self.to.is_none())
            && directory_at(trash.meta, parent).await == Err(Errno::ENOENT.into())
        {
            top = parent;
        }
        let (since, mut chosen) = (self.since.map_or(i64::MIN, seconds_ago), BTreeMap::new());
        let is_wanted = |entry: &Entry| match self.id {
            Some(id) if entry.path == from => entry.id == id,
            _ if is_within(&entry.path, from) => entry.deleted.seconds >= since,
            _ => entry.kind == FileKind::Directory && is_within(from, &entry.path),
        };
        let take = async |page: Vec<Entry>| {
            chosen.extend(page.into_iter().filter(is_wanted).map(|entry| (entry.path.clone(), entry)));
            Ok(())
        };
        trash.pages(top, take).await?;
        if let Some(id) = self.id {
            chosen.get(from).with_context(|| format!("the trash has no entry {id} for {}", escape(from)))?;
        }
        if chosen.get(from).is_some_and(|entry| entry.kind != FileKind::Directory) {
            // What is below belonged to an earlier directory of that name.
            chosen.retain(|path, _| path.len() <= from.len());
        }
        if !chosen.keys().any(|path| is_within(path, from)) {
            bail!("nothing of {} is in the trash{}", escape(from), trash.hint().await?);
        }
        Ok(chosen)
    }
}

/// Where `path` goes if `from` goes to `to`.
fn moved(path: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let trimmed = |path: &[u8]| path.strip_suffix(b"/").unwrap_or(path).to_vec();
    match path.strip_prefix(trimmed(from).as_slice()) {
        Some([]) => to.to_vec(),
        Some(rest) => [trimmed(to), rest.to_vec()].concat(),
        None => path.to_vec(),
    }
}

/// `known` is the directory that was resolved last.
async fn restore(
    trash: &Trash<'_>,
    entry: &Entry,
    target: &[u8],
    known: &mut Option<(Vec<u8>, InodeId)>,
) -> Result<(), MetaFailure> {
    let (directory, name) = split(target).ok_or(Errno::EEXIST)?;
    let parent = match known {
        Some((path, parent)) if path == directory => *parent,
        _ => known.insert((directory.to_vec(), directory_at(trash.meta, directory).await?)).1,
    };
    let name = EntryName::new(name).map_err(Errno::from)?;
    trash.ask(Action::Restore { id: entry.id, inode: entry.inode, parent, name }).await.map(drop)
}

fn advice(failure: &MetaFailure) -> &'static str {
    match *failure {
        MetaFailure::Errno(Errno::EEXIST) => "; --to gives it another name",
        MetaFailure::Errno(Errno::ENOENT | Errno::ENOTDIR) => {
            "; its directory is missing, or the entry has expired"
        }
        MetaFailure::Errno(Errno::EXDEV) => {
            "; the place is in ZooKeeper's export, or under another quota than its other links"
        }
        _ => "",
    }
}
