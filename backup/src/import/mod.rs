//! Bringing a mirror into a cluster, with the properties that it keeps. The mirror is only read. A tree that a backup program
//! has restored from the mount of a job is taken in the same way.
//!
//! The new directory has a mark until the walk has ended, so the same command can go on, and no other directory is written to.
//!
//! | module | job |
//! |---|---|
//! | this one | the check, and the mark |
//! | `origin` | telling a mirror from a restored tree |
//! | `entry` | reading the mirror |
//! | `abilities` | the properties that this cluster can take (pure) |
//! | `copy` | the walk that writes the tree |
//! | `file` | the contents and attributes of one inode |

mod abilities;
mod copy;
mod entry;
mod file;
mod origin;

use crate::Work;
use crate::local::Tree;
use crate::receive::state;
use crate::source::WRONG_KIND;
use crate::step::{Node, TreePath};
use abilities::Abilities;
use anyhow::{Context as _, Result, bail};
use copy::Copier;
use entry::Entry;
pub use file::{set_attributes, system_time};
use fs_client::client::{Client, SetXattr};
use fs_client::meta::znodes::Znodes;
use fs_client::status_text::bytes;
use futures_util::future::LocalBoxFuture;
use origin::Origin;
use protocol::meta::{MetaReply, PoolStatus, ReadOp};
use protocol::text::{escape, escape_path};
use protocol::znode::export::Step;
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

/// Marks the top of an unfinished import. Its value names the mirror's snapshot.
const MARK: &str = "trusted.zabfs.importing";
const STATUS_PATIENCE: Duration = Duration::from_secs(30);

/// How to import.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Only check, and name what cannot be brought back.
    pub is_dry: bool,
    /// A directory without a mark is taken for a part of a restored tree.
    pub may_be_unmarked: bool,
}

/// What an import tells its user.
#[derive(Debug)]
pub enum Event {
    /// The work done so far, and all the work.
    Progress(Work, Work),
    /// Something that the mirror has is not brought back.
    Omitted(TreePath, String),
    /// A remark that does not make the import incomplete.
    Notice(TreePath, &'static str),
}

/// Passes events on, and counts omissions.
struct Reporter<'a> {
    report: &'a mut dyn FnMut(Event),
    omissions: u64,
}

impl Reporter<'_> {
    fn omit(&mut self, path: &TreePath, cause: impl std::fmt::Display) {
        self.omissions += 1;
        (self.report)(Event::Omitted(path.clone(), format!("{cause:#}")));
    }
}

/// Copies `mirror` durably to `place`, a normalized path that is missing or empty. `client` acts as root, and `znodes` is an
/// administrator's session. Returns the size of the mirror, and the number of omissions.
pub fn run<'a>(
    (client, znodes): (&'a Client, &'a Znodes),
    [mirror, place]: [&'a Path; 2],
    Options { is_dry, may_be_unmarked }: Options,
    report: &'a mut dyn FnMut(Event),
) -> LocalBoxFuture<'a, Result<(Work, u64)>> {
    Box::pin(async move {
        let (mut tree, mut reporter) = (Tree::open(mirror)?, Reporter { report, omissions: 0 });
        let (origin, mark) = origin::identify(&tree, may_be_unmarked, &mut reporter)
            .with_context(|| format!("cannot use {}", escape_path(mirror)))?;
        let is_begun = is_begun(client, place, &mark).await?;
        let pools = znodes
            .session()
            .cluster_status(STATUS_PATIENCE)
            .await
            .context("no metadata leader answers")?
            .pools;
        let abilities = Abilities::new(place, &pools, export_of(znodes).await?);
        let survey = Survey::of(&mut tree, origin, &abilities, &mut reporter, is_dry).await?;
        if !is_begun {
            survey.check_space(&pools)?;
        }
        if !is_dry {
            client.create_dir_all(place).await?;
            let top = client.open_dir(place).await?;
            if !is_begun {
                top.set_xattr(".", MARK, mark, SetXattr::Create)
                    .await
                    .context("cannot mark the new directory")?;
            }
            let copied = Copier::new((client, znodes), &abilities, origin, survey.work, &mut reporter)
                .run(&mut tree, top)
                .await;
            copied.context("the import is incomplete; repeat the command once this is solved")?;
        }
        Ok((survey.work, reporter.omissions))
    })
}

/// Fails if the place has other files.
async fn is_begun(client: &Client, place: &Path, mark: &str) -> Result<bool> {
    let is_empty = match client.read_dir(place).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        listing => listing?.next_entry().await?.is_none(),
    };
    match client.xattr(place, MARK).await {
        Ok(found) if found == mark.as_bytes() => Ok(true),
        Ok(_) => bail!(
            "{} has an unfinished import of another snapshot; remove it, or name another directory",
            escape_path(place)
        ),
        Err(_) if is_empty => Ok(false),
        Err(_) => bail!("{} is not empty", escape_path(place)),
    }
}

async fn export_of(znodes: &Znodes) -> Result<Option<Vec<u8>>> {
    let Some(export) = znodes.export(Step::Show).await? else { return Ok(None) };
    let MetaReply::Bytes(path) = znodes.session().read(ReadOp::Path(export.directory)).await? else {
        bail!(WRONG_KIND)
    };
    Ok(Some(path))
}

/// One walk of the mirror before the first change. It names what the cluster cannot take.
#[derive(Default)]
struct Survey {
    work: Work,
    /// The stored bytes for each pool. `None` is the default one.
    space: BTreeMap<Option<String>, u64>,
}

impl Survey {
    async fn of(
        tree: &mut Tree,
        origin: Origin,
        abilities: &Abilities,
        reporter: &mut Reporter<'_>,
        is_dry: bool,
    ) -> Result<Self> {
        let has_properties = origin == Origin::Restored || state::read_fidelity(&tree.top)?.has_properties;
        let mut survey = Self::default();
        let (mut pending, mut linked, mut named) =
            (vec![TreePath::default()], BTreeSet::new(), BTreeSet::new());
        while let Some(path) = pending.pop() {
            // The session runs on this thread.
            tokio::task::yield_now().await;
            let read = Entry::read(tree, origin, &path).and_then(|entry| {
                (entry.size() > 0).then(|| entry.handle.open(OFlags::RDONLY)).transpose()?;
                Ok((entry.children()?, entry))
            });
            // Otherwise the copy names it.
            if let (Err(cause), true) = (&read, is_dry) {
                reporter.omit(&path, cause);
            }
            let Ok((children, mut entry)) = read else { continue };
            if entry.is_ephemeral() {
                (reporter.report)(Event::Notice(path, "it was an ephemeral znode, and is left out"));
                continue;
            } else if entry.has_bad_properties {
                reporter.omit(
                    &path,
                    "its properties were too large for the mirror, or are damaged or of a newer release",
                );
            }
            for gap in entry.gaps(tree, &children) {
                reporter.omit(&path, gap);
            }
            if entry.lacks_manifest() {
                // Without extended attributes that holds for every directory, so only the first one is named.
                let cause = "its extended attributes, quota and other properties were not restored; other directories may lack theirs too";
                if path.0.is_empty() || named.insert(cause.to_owned()) {
                    reporter.omit(&path, cause);
                }
            }
            for cause in abilities.filter(&path, &mut entry.properties) {
                if named.insert(cause.clone()) {
                    reporter.omit(&path, cause);
                }
            }
            survey.work.files += 1;
            if entry.node == Node::File && (entry.stat.st_nlink == 1 || linked.insert(entry.stat.st_ino)) {
                survey.work.bytes += entry.size();
                *survey.space.entry(entry.pool().map(str::to_owned)).or_default() +=
                    entry.size().min(entry.stat.st_blocks as u64 * 512);
            }
            pending.extend(children);
        }
        if !has_properties {
            let notice = "if release 0.1.2 wrote it or sent one of its streams, it lacks ACLs of znodes, S3 headers, quotas, pools and flags";
            (reporter.report)(Event::Notice(TreePath::default(), notice));
        }
        Ok(survey)
    }

    fn check_space(&self, pools: &[PoolStatus]) -> Result<()> {
        for pool in pools {
            let needed = self.space.get(&(!pool.default).then(|| pool.name.clone())).copied().unwrap_or(0);
            if let Some(free) = pool.available.filter(|free| *free < needed) {
                bail!(
                    "it needs {} of space in pool '{}', which has {}",
                    bytes(needed),
                    escape(&pool.name),
                    bytes(free)
                );
            }
        }
        Ok(())
    }
}
