//! A diff as steps.

pub(crate) mod contents;

use crate::diff::{Diff, Work};
use crate::local::RESERVED;
use crate::plan::{NEW, OLD};
use crate::source::{PARALLEL, Walk};
use crate::step::{Phase, Position, Step, TreePath};
use anyhow::{Context as _, Result, ensure};
use contents::{Contents, PIECE_BYTES};
use futures_util::{StreamExt as _, stream};
use protocol::snapshot::Described;
use protocol::{FileKind, InodeId};
use std::collections::BTreeMap;

/// A transfer can be resumed at every multiple of this in a file.
const RESUMABLE_BYTES: u64 = 64 << 20;

/// What is said about one path.
struct Item<'a> {
    position: Position,
    path: TreePath,
    /// How it gets its name, unless that is `Make`, or it has its name.
    naming: Option<Step>,
    /// Whose contents and attributes it gets.
    inode: Option<&'a Described>,
    /// A new directory gets its attributes after its entries.
    is_opening: bool,
}

/// An item's steps, as far as they are small.
#[derive(Default)]
struct Prepared {
    first: Vec<Step>,
    contents: Option<Contents>,
    last: Option<Step>,
}

struct Sender<'a, F> {
    diff: &'a Diff,
    resume: Position,
    emit: F,
    done: Work,
    added: u64,
    /// The first path of each new file with several names.
    linked: BTreeMap<InodeId, TreePath>,
}

impl Diff {
    /// Gives `emit` the steps from a position on, each with the work done so far. A diff from nothing is made at `place`.
    pub async fn send(
        &self,
        place: TreePath,
        resume: Position,
        emit: impl AsyncFnMut(Step, Work) -> Result<()>,
    ) -> Result<()> {
        let mut sender =
            Sender { diff: self, resume, emit, done: Work::default(), added: 0, linked: BTreeMap::new() };
        let (names, is_top) = (&self.names, place.0.is_empty());
        let top = names.get(NEW, names.top)?;
        for (position, path, step) in names.clearing()? {
            sender
                .send(vec![Item { position, path, naming: Some(step), inode: None, is_opening: false }])
                .await?;
        }
        let mut walk = Walk::new();
        match self.old {
            None if is_top => walk.enter(names.top, (place.clone(), None)),
            None => sender.add(vec![(place.clone(), top)], &mut walk).await?,
            Some(_) => {}
        }
        sender.add_below(&mut walk).await?;
        // A path may lead through a staged directory that a shallower new tree has.
        for level in names.paths_only(NEW)?.chunk_by(|(one, _), (other, _)| one.0.len() == other.0.len()) {
            let level = level.iter().map(|(path, inode)| Ok((path.clone(), names.get(NEW, *inode)?)));
            sender.add(level.collect::<Result<_>>()?, &mut walk).await?;
            sender.add_below(&mut walk).await?;
        }
        let update = |inode: InodeId| {
            let (position, path) = (Position::new(Phase::Update, inode.0), names.path(NEW, inode)?);
            Ok(Item { position, path, naming: None, inode: Some(names.get(NEW, inode)?), is_opening: false })
        };
        let mut items = names.updated().into_iter().map(update).collect::<Result<Vec<_>>>()?;
        let position = Position::new(Phase::Finish, 0);
        items.extend(is_top.then_some(Item {
            position,
            path: place,
            naming: None,
            inode: Some(top),
            is_opening: false,
        }));
        sender.send(items).await
    }

    async fn prepare(&self, item: &Item<'_>, resume: Position) -> Result<Prepared> {
        let mut prepared = Prepared { first: item.naming.iter().cloned().collect(), ..Prepared::default() };
        let Some(described) = item.inode else { return Ok(prepared) };
        let (attr, source) = (&described.attr, &self.source);
        let base = self.old.zip(self.names.sides[OLD].get(&attr.inode));
        if base.is_none() && (item.is_opening || attr.kind != FileKind::Directory) {
            prepared.first.push(Step::Make(source.node(self.new, attr).await?));
        }
        if attr.kind == FileKind::File
            && base.map_or(attr.size > 0, |(_, before)| before.modified != described.modified)
        {
            let mut contents =
                Contents::survey(source, base.map(|(old, _)| old), self.new, attr.inode).await?;
            prepared.first.extend(contents.shaping());
            if item.position < resume {
                prepared.first.clear();
                contents.skip_to(resume.offset);
            }
            if attr.size <= PIECE_BYTES {
                for piece in contents.pieces() {
                    prepared.first.push(contents.read(source, piece).await?);
                }
            } else {
                prepared.contents = Some(contents);
            }
        }
        if !item.is_opening {
            prepared.last = Some(Step::Attributes(source.attributes(self.new, described).await?));
        }
        Ok(prepared)
    }
}

/// A new directory's path, and itself unless it is the top.
type Opened = (TreePath, Option<Described>);

impl<F: AsyncFnMut(Step, Work) -> Result<()>> Sender<'_, F> {
    fn next_added(&mut self) -> Position {
        self.added += 1;
        Position::new(Phase::Add, self.added)
    }

    /// Adds names. New directories among them are left to `walk`.
    async fn add(&mut self, entries: Vec<(TreePath, &Described)>, walk: &mut Walk<Opened>) -> Result<()> {
        let mut items = Vec::new();
        for (path, described) in entries {
            let is_reserved = matches!(&path.0[..], [name] if RESERVED.contains(&name.as_bytes()));
            ensure!(
                !is_reserved,
                "the snapshot has {path}, a name that 'zabfs snapshot receive' needs for itself"
            );
            let (inode, is_directory) = (described.attr.inode, described.attr.kind == FileKind::Directory);
            let naming = match self.diff.names.is_kept(inode) {
                true if is_directory => Some(Step::Unstage(inode.0)),
                true => Some(Step::LinkKept(inode.0)),
                false => self.linked.get(&inode).cloned().map(Step::Link),
            };
            let is_new = naming.is_none();
            if is_new && is_directory {
                walk.enter(inode, (path.clone(), Some(described.clone())));
            } else if is_new && described.attr.nlink > 1 {
                self.linked.insert(inode, path.clone());
            }
            let (position, is_opening) = (self.next_added(), is_new && is_directory);
            items.push(Item { position, path, naming, inode: is_new.then_some(described), is_opening });
        }
        self.send(items).await
    }

    async fn add_below(&mut self, walk: &mut Walk<Opened>) -> Result<()> {
        let (source, snapshot) = (&self.diff.source, self.diff.new);
        while let Some(((parent, directory), entries, is_last)) = walk.next(source, snapshot).await? {
            let inodes: Vec<_> = entries.iter().map(|entry| entry.attr.inode).collect();
            let described = source.describe(snapshot, &inodes).await?;
            ensure!(
                described.len() == entries.len(),
                "the snapshot lacks an entry of {parent}; run 'zabfs fsck'"
            );
            self.add(entries.iter().map(|entry| parent.join(&entry.name)).zip(&described).collect(), walk)
                .await?;
            if let Some(directory) = directory.as_ref().filter(|_| is_last) {
                let position = self.next_added();
                self.send(vec![Item {
                    position,
                    path: parent,
                    naming: None,
                    inode: Some(directory),
                    is_opening: false,
                }])
                .await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self, items: Vec<Item<'_>>) -> Result<()> {
        let (diff, resume) = (self.diff, self.resume);
        let prepare = async |index: usize| match items[index].position < (Position { offset: 0, ..resume }) {
            true => (&items[index], Ok(None)),
            false => (&items[index], diff.prepare(&items[index], resume).await.map(Some)),
        };
        let mut ready = stream::iter(0..items.len()).map(prepare).buffered(PARALLEL);
        while let Some((item, prepared)) = ready.next().await {
            let before = self.done;
            if let Some(prepared) = prepared.with_context(|| format!("cannot read {}", item.path))? {
                self.send_one(item, prepared).await?;
            }
            self.done = before;
            if let Some(described) = item.inode.filter(|_| !item.is_opening) {
                self.done.add(&described.attr);
            }
        }
        Ok(())
    }

    async fn send_one(&mut self, item: &Item<'_>, prepared: Prepared) -> Result<()> {
        let (mut position, before) = (item.position.max(self.resume), self.done.bytes);
        for step in [Step::Item(position, item.path.clone())].into_iter().chain(prepared.first) {
            (self.emit)(step, self.done).await?;
        }
        if let Some(contents) = prepared.contents {
            let source = &self.diff.source;
            let read = async |piece: std::ops::Range<u64>| (piece.start, contents.read(source, piece).await);
            let mut pieces = stream::iter(contents.pieces()).map(read).buffered(PARALLEL);
            while let Some((offset, write)) = pieces.next().await {
                self.done.bytes = before.saturating_add(offset);
                if offset / RESUMABLE_BYTES > position.offset / RESUMABLE_BYTES {
                    position.offset = offset - offset % RESUMABLE_BYTES;
                    (self.emit)(Step::Item(position, item.path.clone()), self.done).await?;
                }
                (self.emit)(write.with_context(|| format!("cannot read {}", item.path))?, self.done).await?;
            }
        }
        match prepared.last {
            Some(step) => (self.emit)(step, self.done).await,
            None => Ok(()),
        }
    }
}
