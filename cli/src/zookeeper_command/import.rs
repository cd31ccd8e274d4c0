//! `zabfs zookeeper import`: copies a batch of znodes, then their subtrees, then restores the batch's metadata.

use super::report::Report;
use super::source::{Found, Original, Source, is_system, read_credentials};
use super::verify::{self, Existing};
use crate::client_arguments::ClientArguments;
use crate::znode_command::arguments::{format_acl, znode_path};
use crate::znode_session::{
    BATCH_MAX, INTERRUPTED, apply_each, create_parents, if_present, until_signal, with_session,
};
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use fs_client::meta::znodes::{CreateOptions, ZnodeFailure, Znodes};
use futures_util::future::try_join_all;
use protocol::text::escape;
use protocol::znode::{BUFFER_BYTES_MAX, Error, Op, Stat, acl, path};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::PathBuf;

/// The import stops when so many znodes could not be copied.
const FAILURES_MAX: usize = 100_000;

#[derive(Debug, Args)]
pub(crate) struct ImportCommand {
    /// The ensemble's connection string; with a path, only that subtree is copied
    #[arg(value_name = "HOST:PORT[,...][/CHROOT]")]
    source: String,
    /// The znode that the source's top becomes [default: the path that it has there]
    #[arg(long, value_name = "PATH", value_parser = znode_path)]
    into: Option<String>,
    /// File with lines USER:PASSWORD for the source's scheme digest; best the superuser's
    #[arg(long, value_name = "FILE")]
    auth_file: Option<PathBuf>,
    /// Replace the data and ACL of existing znodes that differ, instead of listing them
    #[arg(long)]
    overwrite: bool,
    /// Delete the persistent znodes below the top that the source does not have
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    client: ClientArguments,
}

impl ImportCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let credentials = self.auth_file.as_deref().map(read_credentials).transpose()?.unwrap_or_default();
        let (servers, from) =
            self.source.find('/').map_or((&*self.source, "/"), |at| self.source.split_at(at));
        let from = znode_path(from).map_err(anyhow::Error::msg).with_context(|| escape(from).to_string())?;
        let servers: String = servers.split_whitespace().collect();
        let top = self.into.as_ref().unwrap_or(&from);
        ensure!(!is_system(&from) && !is_system(top), "/zookeeper belongs to the servers and is not copied");
        with_session(self.client.resolve(super::ROLES)?, async |znodes, _| {
            let importing = async {
                let started = znodes.watch(None).await?.position();
                let source = Source::connect(&servers, &from, top, &credentials).await?;
                source.sync().await?;
                if matches!(source.read_all(std::slice::from_ref(top)).await?[..], [Found::Missing]) {
                    source.close().await;
                    bail!("the source has no znode {}", escape(&from));
                }
                create_parents(znodes, top).await?;
                let failed = Import::new(znodes, &source, top, (self.overwrite, self.prune)).run().await?;
                source.sync().await?;
                let expected =
                    verify::Expected { failed: &failed, started, is_exact: self.overwrite || self.prune };
                let differences = verify::run(znodes, &source, top, &expected).await?;
                source.close().await;
                ensure!(
                    failed.is_empty() && differences == 0,
                    "the copy is incomplete: {} znodes were not copied and {differences} differ, as listed above",
                    failed.len()
                );
                Ok(())
            };
            until_signal(importing).await.context(INTERRUPTED)?
        })
    }
}

/// What the import does with one znode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Create,
    /// It exists with the same data and ACL.
    Keep,
    Replace,
    /// It exists and differs. Its children are still copied.
    Conflict,
}

impl Action {
    fn choose(original: &Original, existing: Option<&Existing>, is_top: bool, may_overwrite: bool) -> Self {
        match existing {
            None => Self::Create,
            Some(existing) if may_overwrite && is_ahead(&existing.stat, &original.stat) => Self::Replace,
            Some(existing) if existing.has_bytes_of(original) && existing.has_acl_of(original) => Self::Keep,
            Some(existing) if may_overwrite || (is_top && existing.is_unused()) => Self::Replace,
            Some(_) => Self::Conflict,
        }
    }
}

struct Import<'a> {
    znodes: &'a Znodes,
    source: &'a Source,
    top: &'a str,
    may_overwrite: bool,
    may_prune: bool,
    /// Revisions have passed this zxid. `None` if the cluster is too old to keep zxids.
    advanced_to: Option<u64>,
    deleted: u64,
    report: Report,
    failed: BTreeSet<String>,
    created: u64,
    kept: u64,
    replaced: u64,
    ephemeral: u64,
}

impl<'a> Import<'a> {
    fn new(
        znodes: &'a Znodes,
        source: &'a Source,
        top: &'a str,
        (may_overwrite, may_prune): (bool, bool),
    ) -> Self {
        let (report, failed) = (Report::new("copied"), BTreeSet::new());
        Self {
            znodes,
            source,
            top,
            may_overwrite,
            may_prune,
            advanced_to: Some(0),
            deleted: 0,
            report,
            failed,
            created: 0,
            kept: 0,
            replaced: 0,
            ephemeral: 0,
        }
    }

    /// Returns the paths that were reported as not copied.
    async fn run(mut self) -> anyhow::Result<BTreeSet<String>> {
        self.report.advance(1, 0);
        self.copy_subtrees(&[self.top.to_owned()], true).await?;
        let Self { created, kept, replaced, ephemeral, deleted, .. } = self;
        let pruned = if self.may_prune {
            format!(" Deleted {deleted} that the source does not have.")
        } else {
            String::new()
        };
        self.report.end(&format!(
            "Created {created} znodes, replaced {replaced}, kept {kept} equal ones and skipped {ephemeral} ephemeral ones.{pruned}"
        ));
        Ok(self.failed)
    }

    /// `may_exist` is false below znodes that this run created.
    async fn copy_subtrees(&mut self, paths: &[String], may_exist: bool) -> anyhow::Result<()> {
        let copied = self.copy(paths, may_exist).await?;
        ensure!(
            self.failed.len() < FAILURES_MAX,
            "stopped after {FAILURES_MAX} znodes that cannot be copied"
        );
        let children =
            copied.iter().flat_map(|copy| copy.children.iter().map(|name| path::join(copy.path, name)));
        let children: Vec<String> = children.collect();
        self.report.advance(children.len(), paths.len());
        let may_exist = copied.iter().any(|copy| copy.action != Action::Create);
        for batch in children.chunks(BATCH_MAX) {
            Box::pin(self.copy_subtrees(batch, may_exist)).await?;
        }
        for copy in copied.iter().filter(|copy| copy.has_children) {
            if self.may_prune {
                self.prune_children(copy).await?;
            }
        }
        self.advance(copied.iter().flat_map(|copy| verify::zxids(&copy.stat)).max().unwrap_or(0)).await?;
        let restores = try_join_all(copied.iter().map(|copy| self.restore_ops(copy))).await?;
        self.apply(restores.into_iter().flatten().collect()).await
    }

    /// Makes the cluster's revisions pass a zxid of the source.
    async fn advance(&mut self, zxid: u64) -> anyhow::Result<()> {
        if self.advanced_to.is_some_and(|passed| passed < zxid) {
            self.advanced_to = match self.znodes.multi(&[Op::Advance(zxid)]).await {
                Ok(_) => Some(zxid),
                Err(ZnodeFailure::Refused {
                    error: error @ (Error::OldCluster | Error::TooLarge), ..
                }) => {
                    self.report.warn(self.top, format_args!("warning: zxids are not copied: {error}"));
                    None
                }
                Err(failure) => return Err(failure.into()),
            };
        }
        Ok(())
    }

    /// Deletes the children that the original does not have.
    async fn prune_children(&mut self, copy: &Copied<'_>) -> anyhow::Result<()> {
        let names =
            if_present(self.znodes.children(copy.path).await)?.map(|(names, _)| names).unwrap_or_default();
        let extra = names.iter().filter(|name| copy.children.binary_search(name).is_err());
        self.prune(extra.map(|name| path::join(copy.path, name)).filter(|path| !is_system(path)).collect())
            .await
    }

    /// Deletes these subtrees, apart from ephemeral znodes, whose owners live.
    async fn prune(&mut self, paths: Vec<String>) -> anyhow::Result<()> {
        for batch in paths.chunks(BATCH_MAX) {
            let mut ops = Vec::new();
            let stats =
                try_join_all(batch.iter().map(async |path| if_present(self.znodes.stat(path).await))).await?;
            for (path, stat) in batch.iter().zip(stats) {
                let Some(stat) = stat.filter(|stat| stat.ephemeral_owner == 0) else { continue };
                if stat.num_children > 0
                    && let Some((names, _)) = if_present(self.znodes.children(path).await)?
                {
                    Box::pin(self.prune(names.iter().map(|name| path::join(path, name)).collect())).await?;
                }
                ops.push((&**path, Op::Delete { path: path.clone(), version: stat.version }));
            }
            let (count, failed) = (ops.len(), self.failed.len());
            self.apply(ops).await?;
            self.deleted += (count + failed - self.failed.len()) as u64;
        }
        Ok(())
    }

    /// Writes data and ACLs. Returns the znodes that exist now.
    async fn copy<'p>(&mut self, paths: &'p [String], may_exist: bool) -> anyhow::Result<Vec<Copied<'p>>> {
        let existing = Existing::read_all(self.znodes, if may_exist { paths } else { &[] });
        let (found, existing) = tokio::try_join!(self.source.read_all(paths), existing)?;
        let (mut copied, mut ops, mut displaced) = (Vec::new(), Vec::new(), Vec::new());
        for (index, (path, found)) in paths.iter().zip(found).enumerate() {
            let existing = existing.get(index).and_then(Option::as_ref);
            if self.may_prune && existing.is_some() && matches!(found, Found::Ephemeral) {
                displaced.push(path.clone());
            }
            let Some(original) = self.copyable(path, found) else { continue };
            let has_children = existing.is_some_and(|existing| existing.stat.num_children > 0);
            let mut action = Action::choose(&original, existing, path == self.top, self.may_overwrite);
            let Original { data, acl, lifetime, stat, children } = original;
            match (action, existing) {
                (Action::Create, _) => {
                    ops.push((&**path, CreateOptions::default().acl(acl).lifetime(lifetime).op(path, data)));
                }
                (Action::Replace, Some(Existing { stat, .. })) => {
                    ops.push((path, Op::SetAcl { path: path.clone(), acl, version: stat.aversion }));
                    ops.push((path, Op::SetData { path: path.clone(), data, version: stat.version }));
                }
                // An earlier release copied null as empty data.
                (Action::Keep, Some(existing))
                    if existing.data != data && existing.stat.version <= stat.version =>
                {
                    ops.push((
                        path,
                        Op::SetData { path: path.clone(), data, version: existing.stat.version },
                    ));
                    action = Action::Replace;
                }
                (Action::Conflict, _) => {
                    self.fail(path, "it exists with other data or another ACL; see --overwrite")
                }
                _ => {}
            }
            copied.push(Copied { path, action, stat, children, has_children });
        }
        self.prune(displaced).await?;
        self.apply(ops).await?;
        copied.retain(|copy| copy.action == Action::Conflict || !self.failed.contains(copy.path));
        let count = |action| copied.iter().filter(|copy| copy.action == action).count() as u64;
        self.created += count(Action::Create);
        self.kept += count(Action::Keep);
        self.replaced += count(Action::Replace);
        Ok(copied)
    }

    fn copyable(&mut self, path: &str, found: Found) -> Option<Original> {
        let cause = match found {
            Found::Znode(original) => match obstacle(path, &original) {
                None => return Some(original),
                Some(cause) => cause,
            },
            Found::Unreadable => "its ACL does not allow reading it; see --auth-file".to_owned(),
            Found::Ephemeral => {
                self.ephemeral += 1;
                return None;
            }
            Found::Missing => return None,
        };
        self.fail(path, format_args!("skipped with its subtree: {cause}"));
        None
    }

    /// What gives the copy the original's metadata.
    async fn restore_ops<'p>(&self, copy: &Copied<'p>) -> Result<Vec<(&'p str, Op)>, ZnodeFailure> {
        let (stat, needs_zxids) = match copy.action {
            Action::Create => (Some(copy.stat), true),
            Action::Conflict => (None, false),
            Action::Keep | Action::Replace => match if_present(self.znodes.stat(copy.path).await)? {
                Some(present) => {
                    let is_own = copy.action == Action::Keep && is_ahead(&present, &copy.stat);
                    (
                        restored(copy.stat, &present, is_own),
                        !is_own && verify::zxids(&present) != verify::zxids(&copy.stat),
                    )
                }
                None => (None, false),
            },
        };
        let path = || copy.path.to_owned();
        let zxids = (needs_zxids && self.advanced_to.is_some())
            .then(|| Op::RestoreZxids { path: path(), stat: copy.stat });
        let ops = stat.map(|stat| Op::Restore { path: path(), stat }).into_iter().chain(zxids);
        Ok(ops.map(|op| (copy.path, op)).collect())
    }

    async fn apply(&mut self, ops: Vec<(&str, Op)>) -> anyhow::Result<()> {
        let (paths, ops): (Vec<&str>, Vec<Op>) = ops.into_iter().unzip();
        for (index, error) in apply_each(self.znodes, &ops).await? {
            match error {
                Error::TooLarge => {
                    self.fail(paths[index], format_args!("{error}; see the setting zookeeper_max_buffer"))
                }
                _ => self.fail(paths[index], error),
            }
        }
        Ok(())
    }

    fn fail(&mut self, path: &str, cause: impl Display) {
        self.report.problem(path, cause);
        self.failed.insert(path.to_owned());
    }
}

/// A znode whose subtree and metadata are still to be copied.
struct Copied<'p> {
    path: &'p str,
    action: Action,
    /// The original's.
    stat: Stat,
    children: Vec<String>,
    /// The copy had some before.
    has_children: bool,
}

/// Whether clients of zabfs have changed the copy.
fn is_ahead(copy: &Stat, original: &Stat) -> bool {
    copy.version > original.version || copy.aversion > original.aversion
}

/// The metadata to give an existing copy, if it needs any. The versions of a znode that is kept never go back: clients
/// may have seen them. The leader guarantees the same for sequence numbers.
fn restored(mut original: Stat, present: &Stat, is_own: bool) -> Option<Stat> {
    if is_own {
        original = Stat { cversion: original.cversion, num_children: original.num_children, ..*present };
    }
    verify::stat_difference(&original, present).map(|_| original)
}

/// Why a znode cannot exist in the export.
fn obstacle(path: &str, original: &Original) -> Option<String> {
    let name = path::split(path).map_or("", |(_, name)| name);
    let is_hidden = |entry: &acl::Acl| entry.id.scheme == "digest" && entry.id.id.ends_with(":x");
    Some(match name {
        path::DATA_NAME => "the name is reserved".to_owned(),
        _ if !path::fits(path) => "the path is too long".to_owned(),
        _ if original.stat.data_length as usize > BUFFER_BYTES_MAX => {
            format!("the data is larger than {BUFFER_BYTES_MAX} bytes")
        }
        _ if original.acl.iter().any(is_hidden) => {
            "its ACL's password hashes are hidden without the admin right; see --auth-file".to_owned()
        }
        _ if acl::normalize(&original.acl, &[]).is_err() => {
            format!("its ACL is too long or has an unknown scheme: {}", escape(&format_acl(&original.acl)))
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(version: i32, cversion: i32, num_children: i32) -> Stat {
        Stat { version, cversion, num_children, ..Stat::default() }
    }

    #[test]
    fn a_repeated_import_moves_no_version_back() {
        assert_eq!(restored(stat(3, 8, 2), &stat(0, 2, 2), false), Some(stat(3, 8, 2)));
        assert_eq!(restored(stat(3, 8, 2), &stat(3, 9, 1), false), None);
        assert_eq!(restored(stat(3, 8, 2), &stat(5, 2, 2), true), Some(stat(5, 8, 2)));
        assert_eq!(restored(stat(3, 8, 2), &stat(5, 20, 2), false), Some(stat(3, 8, 2)));
    }
}
