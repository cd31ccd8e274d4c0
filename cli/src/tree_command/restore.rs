//! `zabfs trash restore`: chooses entries by path, and restores them from the top down.

use super::path::{directory_at, in_tree, split};
use super::removal::{Removed, Run, is_incidental, run_of, runs_ending_with};
use super::trash::{Trash, seconds_ago};
use crate::client_arguments::ClientArguments;
use anyhow::{Context as _, bail};
use clap::Args;
use fs_client::meta::MetaFailure;
use protocol::coordination::watch::is_within;
use protocol::text::escape;
use protocol::trash::{Action, Entry};
use protocol::trash::{Origin, Survey};
use protocol::{EntryName, Errno, FileKind, InodeId};
use std::collections::{BTreeMap, BTreeSet};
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
    /// Every removal within this time, such as 10m, instead of the last one
    #[arg(long, value_name = "DURATION", value_parser = protocol::units::seconds::<u32>)]
    since: Option<u32>,
    /// Not only the last removal, but the newest entry of every path. That includes files which programs had deleted on
    /// purpose, such as a database's journal
    #[arg(long)]
    all: bool,
}

/// Most paths that are named of those which are left out.
const NAMED_MAX: usize = 20;

/// The entries to restore by path, and what is wrong with that choice.
#[derive(Default)]
struct Choice {
    entries: BTreeMap<Vec<u8>, Entry>,
    /// Paths that only other removals have.
    left_out: BTreeSet<Vec<u8>>,
    /// Why the result is not all that was removed.
    gaps: Vec<String>,
}

impl Restore {
    pub(super) async fn run(&self, trash: Trash<'_>) -> anyhow::Result<()> {
        let from = in_tree(trash.meta, &self.path).await?;
        let to = match &self.to {
            Some(to) => in_tree(trash.meta, to).await?,
            None => from.clone(),
        };
        let Choice { entries, left_out, gaps } = self.choose(&trash, &from).await?;
        let (mut restored, mut failed, mut known) = (0, 0, None);
        for (path, entry) in &entries {
            let (target, is_directory) = (moved(path, &from, &to), entry.kind == FileKind::Directory);
            match restore(&trash, entry, &target, &mut known).await {
                Ok(()) => restored += 1,
                // Old entries go into a directory that is there.
                Err(MetaFailure::Errno(Errno::EEXIST))
                    if is_directory && directory_at(trash.meta, &target).await.is_ok() => {}
                // Files that are there are newer than the trash's.
                Err(MetaFailure::Errno(Errno::EEXIST)) if self.all && (*path != from || is_directory) => {}
                Err(failure) => {
                    eprintln!("zabfs: cannot restore {}: {failure}{}", escape(&target), advice(&failure));
                    failed += 1;
                }
            }
        }
        for path in left_out.iter().take(NAMED_MAX) {
            println!("left out, as it was no part of this removal: {}", escape(path));
        }
        if left_out.len() > NAMED_MAX {
            println!("left out: {} more, which 'zabfs trash list' shows", left_out.len() - NAMED_MAX);
        }
        let hint = if left_out.is_empty() { "" } else { "; --all restores what was left out" };
        println!(
            "{restored} restored, {} left in the trash{hint}",
            entries.len() + left_out.len() - restored
        );
        match (failed, restored) {
            (0, 0) => bail!("every name is in use; --to restores to another place"),
            (0, _) if gaps.is_empty() => Ok(()),
            (0, _) => bail!("the result may be incomplete: {}", gaps.join("; ")),
            _ => bail!("{failed} could not be restored"),
        }
    }

    /// The entries at and below `from`, and those of the directories above it that are missing.
    async fn choose(&self, trash: &Trash<'_>, from: &[u8]) -> anyhow::Result<Choice> {
        let mut top = from;
        while let Some((parent, _)) = split(top).filter(|_| self.to.is_none())
            && directory_at(trash.meta, parent).await == Err(Errno::ENOENT.into())
        {
            top = parent;
        }
        let (since, mut found) = (self.since.map_or(i64::MIN, seconds_ago), Survey::default());
        let is_wanted = |(entry, _): &Removed| match self.id {
            Some(id) if entry.path == from => entry.id == id,
            _ if is_within(&entry.path, from) => entry.deleted.seconds >= since,
            _ => entry.kind == FileKind::Directory && is_within(from, &entry.path),
        };
        let take = async |page: Survey| {
            found.entries.extend(page.entries.into_iter().filter(is_wanted));
            found.damaged.extend(page.damaged);
            // Of the tree above, they would be no part of what is asked for.
            found.hidden.extend(page.hidden.into_iter().filter(|_| top == from));
            found.expired = page.expired;
            Ok(())
        };
        trash.survey(top, take).await?;
        let (mut inside, above): (Vec<_>, Vec<_>) = std::mem::take(&mut found.entries)
            .into_iter()
            .partition(|(entry, _)| is_within(&entry.path, from));
        let own = inside.iter().rfind(|(entry, _)| entry.path == from).cloned();
        if let Some(id) = self.id {
            own.as_ref().with_context(|| format!("the trash has no entry {id} for {}", escape(from)))?;
        }
        if let Some(file) = own.clone().filter(|(entry, _)| entry.kind != FileKind::Directory) {
            // What is below belonged to an earlier directory of that name.
            (inside, found) = (vec![file], Survey::default());
        }
        let is_last =
            |removed: &&Removed| removed.0.path == from || (self.id.is_none() && !is_incidental(removed));
        let Some(last) = inside.iter().rfind(is_last).or(inside.last()) else {
            bail!("nothing of {} is in the trash{}", escape(from), trash.hint().await?);
        };
        let runs = if self.all {
            inside.iter().map(run_of).collect()
        } else if self.since.is_some() {
            let deliberate = inside.iter().filter(|removed| !is_incidental(removed));
            deliberate.chain([last]).map(run_of).collect()
        } else {
            runs_ending_with(&inside, from, last)
        };
        let is_chosen =
            |removed: &&Removed| runs.contains(&run_of(removed)) && (self.all || removed.0.id <= last.0.id);
        let mut choice = Choice { gaps: gaps(&found, &runs, self.all), ..Choice::default() };
        let chosen = inside.iter().filter(is_chosen).chain(&above);
        choice.entries.extend(chosen.map(|(entry, _)| (entry.path.clone(), entry.clone())));
        for (entry, _) in inside.iter().rev().filter(|removed| !is_chosen(removed)) {
            let below = [&entry.path[..], b"/"].concat();
            let is_needed = choice
                .entries
                .range(below.clone()..)
                .next()
                .is_some_and(|(path, _)| path.starts_with(&below));
            if entry.kind == FileKind::Directory && is_needed {
                choice.entries.entry(entry.path.clone()).or_insert_with(|| entry.clone());
            } else if !choice.entries.contains_key(&entry.path) {
                choice.left_out.insert(entry.path.clone());
            }
        }
        Ok(choice)
    }
}

/// What the runs lack. Somebody who asks for `all` takes whatever there is, but has to hear of damage.
fn gaps(survey: &Survey, runs: &BTreeSet<Run>, all: bool) -> Vec<String> {
    let count = |origins: &[Origin]| {
        origins.iter().filter(|origin| !all && runs.contains(&Run::from(**origin))).count()
    };
    let (hidden, damaged) = (count(&survey.hidden), survey.damaged.len());
    let gaps = [
        (count(&survey.expired) > 0).then(|| "a first part of this removal has left the trash".to_owned()),
        (hidden > 0)
            .then(|| format!("{hidden} of its entries are not readable for you, and root can restore them")),
        (damaged > 0)
            .then(|| format!("{damaged} entries of the trash do not decode, so their paths are not known")),
    ];
    gaps.into_iter().flatten().collect()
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
