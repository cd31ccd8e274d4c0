//! The walk that writes a mirror into the cluster.
//!
//! A znode gets its ACL before its data. A directory gets its attributes after its entries. Quotas and flags come last.

use super::abilities::Abilities;
use super::entry::Entry;
use super::file::{self, CHANGED, as_path};
use super::origin::Origin;
use super::{Event, MARK, Reporter};
use crate::Work;
use crate::local::Tree;
use crate::source::PARALLEL;
use crate::step::{Node, TreePath};
use anyhow::{Context as _, Result, ensure};
use fs_client::client::{Client, Dir, SetXattr};
use fs_client::meta::MetaFailure;
use fs_client::meta::znodes::Znodes;
use futures_util::{StreamExt as _, stream};
use protocol::meta::POOL_XATTR;
use protocol::quota::LimitsChange;
use protocol::snapshot::{Property, Request};
use protocol::znode::Lifetime;
use protocol::znode::export::Step;
use protocol::{Errno, InodeId};
use std::collections::BTreeMap;

/// Most entries of a directory that are open at once.
const OPEN_MAX: usize = 256;
/// Most inodes that wait for their properties, apart from quotas and flags.
const WAITING_MAX: usize = 4096;

/// An inode that waits for properties.
type Waiting = (TreePath, InodeId, Vec<Property>);

enum Visit {
    /// With the directory that it is in.
    Enter(TreePath, Dir),
    Leave(Box<Entry>, Dir, InodeId),
}

pub(super) struct Copier<'a, 'r> {
    client: &'a Client,
    znodes: &'a Znodes,
    abilities: &'a Abilities,
    origin: Origin,
    reporter: &'a mut Reporter<'r>,
    /// The first name of each file with several, by its inode in the mirror.
    linked: BTreeMap<u64, (Dir, std::path::PathBuf)>,
    waiting: Vec<Waiting>,
    restrictions: Vec<Waiting>,
    done: Work,
    all: Work,
}

/// Whether the next entry would fail too.
fn is_fatal(error: &anyhow::Error) -> bool {
    let errno = error.downcast_ref::<fs_client::client::Error>().map(|error| Errno(error.errno()));
    matches!(errno, Some(Errno::ENOSPC | Errno::EDQUOT | Errno::EROFS | Errno::EIO))
        || error.downcast_ref() == Some(&MetaFailure::SessionLost)
}

impl<'a, 'r> Copier<'a, 'r> {
    pub(super) fn new(
        (client, znodes): (&'a Client, &'a Znodes),
        abilities: &'a Abilities,
        origin: Origin,
        all: Work,
        reporter: &'a mut Reporter<'r>,
    ) -> Self {
        let (linked, waiting, restrictions, done) = Default::default();
        Self { client, znodes, abilities, origin, reporter, linked, waiting, restrictions, done, all }
    }

    pub(super) async fn run(mut self, tree: &mut Tree, top: Dir) -> Result<()> {
        let mut pending = vec![Visit::Enter(TreePath::default(), top.clone())];
        while let Some(visit) = pending.pop() {
            match visit {
                Visit::Enter(path, parent) => {
                    let entered = self.enter(tree, (&path, &parent), &mut pending).await;
                    self.check(&path, entered)?;
                }
                Visit::Leave(entry, directory, inode) => {
                    let finished = file::set_attributes(&directory, ".".as_ref(), &entry.attributes).await;
                    self.finish(*entry, finished.map(|_| Some(inode))).await?;
                }
            }
        }
        self.flush().await?;
        // A flag of the top directory would keep the mark there.
        let last = self
            .restrictions
            .pop_if(|(path, _, last)| path.0.is_empty() && matches!(last[..], [Property::Flags(_)]));
        self.waiting = std::mem::take(&mut self.restrictions);
        self.flush().await?;
        top.remove_xattr(".", MARK).await?;
        self.waiting.extend(last);
        self.flush().await
    }

    /// Names a failure that concerns only this path.
    fn check<T>(&mut self, path: &TreePath, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if is_fatal(&error) => Err(error).with_context(|| format!("at {path}")),
            result => Ok(result.map_err(|error| self.reporter.omit(path, error)).ok()),
        }
    }

    fn read(&self, tree: &mut Tree, path: &TreePath) -> Result<Entry> {
        let mut entry = Entry::read(tree, self.origin, path)?;
        self.abilities.filter(path, &mut entry.properties);
        Ok(entry)
    }

    async fn enter(
        &mut self,
        tree: &mut Tree,
        (path, parent): (&TreePath, &Dir),
        pending: &mut Vec<Visit>,
    ) -> Result<()> {
        let entry = self.read(tree, path)?;
        let inode = InodeId(file::create(parent, &entry).await?.ino());
        let (directory, mut below) = (parent.open_dir(entry.name()).await?, Vec::new());
        ensure!(directory.metadata(".").await?.ino() == inode.0, CHANGED);
        self.prepare(&entry, inode).await?;
        for paths in entry.children()?.chunks(OPEN_MAX) {
            let mut files = Vec::new();
            for path in paths {
                match self.check(path, self.read(tree, path))?.filter(|child| !child.is_ephemeral()) {
                    Some(child) if child.node == Node::Directory => {
                        below.push(Visit::Enter(child.path, directory.clone()))
                    }
                    child => files.extend(child),
                }
            }
            self.copy_all(&directory, files).await?;
        }
        self.use_pool(&directory, entry.pool()).await?;
        pending.push(Visit::Leave(entry.into(), directory, inode));
        pending.extend(below);
        Ok(())
    }

    /// New files get the pool of their directory.
    async fn use_pool(&self, directory: &Dir, pool: Option<&str>) -> Result<()> {
        let pool = pool.unwrap_or(&self.abilities.default_pool).as_bytes();
        if self.abilities.has_several_pools() && directory.xattr(".", as_path(POOL_XATTR)).await? != pool {
            directory.set_xattr(".", as_path(POOL_XATTR), pool.to_vec(), SetXattr::Either).await?;
        }
        Ok(())
    }

    /// Files of one pool are copied together, and those with several names alone.
    async fn copy_all(&mut self, directory: &Dir, files: Vec<Entry>) -> Result<()> {
        let mut results = Vec::new();
        for group in files
            .chunk_by(|one, next| one.pool() == next.pool() && one.stat.st_nlink.max(next.stat.st_nlink) == 1)
        {
            self.use_pool(directory, group[0].pool()).await?;
            results.extend(
                stream::iter(group)
                    .map(|entry| self.copy(directory, entry))
                    .buffered(PARALLEL)
                    .collect::<Vec<_>>()
                    .await,
            );
            if group[0].stat.st_nlink > 1 && results.last().is_some_and(Result::is_ok) {
                self.linked
                    .entry(group[0].stat.st_ino)
                    .or_insert_with(|| (directory.clone(), group[0].name().to_owned()));
            }
        }
        for (entry, result) in files.into_iter().zip(results) {
            self.finish(entry, result).await?;
        }
        Ok(())
    }

    /// Returns the inode, unless this is a further name of it.
    async fn copy(&self, parent: &Dir, entry: &Entry) -> Result<Option<InodeId>> {
        if let Some((from, first)) = self.linked.get(&entry.stat.st_ino) {
            match file::find(parent, entry.name()).await? {
                Some(found) => ensure!(found.ino() == from.symlink_metadata(first).await?.ino(), CHANGED),
                None => from.hard_link_to(first, parent, entry.name()).await?,
            }
            return Ok(None);
        }
        let found = file::create(parent, entry).await?;
        self.prepare(entry, InodeId(found.ino())).await?;
        if entry.node == Node::File && !file::is_whole(parent, entry, &found).await? {
            file::write(parent, entry).await?;
        }
        ensure!(
            file::set_attributes(parent, entry.name(), &entry.attributes).await?,
            "a symbolic link's extended attributes are left out"
        );
        Ok(Some(InodeId(found.ino())))
    }

    /// Exports a directory, protects a znode, and lifts the flags that an earlier run has set.
    async fn prepare(&self, entry: &Entry, inode: InodeId) -> Result<()> {
        let early = |property: &Property| match property {
            Property::Znode { acl: acl @ Some(_), .. } => {
                Some(Property::Znode { acl: acl.clone(), lifetime: Lifetime::Persistent, is_null: false })
            }
            Property::Flags(_) => Some(Property::Flags(Default::default())),
            _ => None,
        };
        let (early, is_export): (Vec<_>, _) = (
            entry.properties.iter().filter_map(early).collect(),
            entry.properties.contains(&Property::Export),
        );
        if early.is_empty() && !is_export {
            return Ok(());
        }
        self.client.sync_all().await?;
        if is_export && self.znodes.export(Step::Show).await?.is_none_or(|export| !export.is_served) {
            self.znodes.export(Step::Begin(inode)).await?;
            self.znodes.export(Step::Finish(inode)).await?;
        }
        self.set(inode, early).await
    }

    async fn finish(&mut self, entry: Entry, result: Result<Option<InodeId>>) -> Result<()> {
        self.done.files += 1;
        let Some(inode) = self.check(&entry.path, result)?.flatten() else { return Ok(()) };
        self.done.bytes += entry.size();
        (self.reporter.report)(Event::Progress(self.done, self.all));
        let mut rest = Vec::new();
        for property in entry.properties.into_iter().rev() {
            match property {
                Property::Export | Property::Pool(_) => {}
                Property::Flags(_) | Property::Quota(_) => {
                    self.restrictions.push((entry.path.clone(), inode, vec![property]))
                }
                _ => rest.push(property),
            }
        }
        self.waiting.extend((!rest.is_empty()).then_some((entry.path, inode, rest)));
        if self.waiting.len() >= WAITING_MAX { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<()> {
        self.client.sync_all().await?;
        let waiting = std::mem::take(&mut self.waiting);
        let set = async |(path, inode, properties): Waiting| (path, self.set(inode, properties).await);
        for (path, result) in stream::iter(waiting).map(set).buffered(PARALLEL).collect::<Vec<_>>().await {
            self.check(&path, result.context("cannot set its properties"))?;
        }
        Ok(())
    }

    async fn set(&self, inode: InodeId, properties: Vec<Property>) -> Result<()> {
        let meta = self.znodes.session();
        if let [Property::Quota(limits)] = properties[..] {
            return Ok(meta
                .set_quota(inode, LimitsChange::new(Some(limits.bytes), Some(limits.inodes)))
                .await?);
        }
        meta.snapshot(Request::SetProperties { inode, properties }).await?;
        Ok(())
    }
}
