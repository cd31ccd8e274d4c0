//! Path resolution over any [`Tree`], with the rules and errors of `path_resolution(7)`.
//!
//! | function | resolves a path as |
//! |---|---|
//! | [`resolve`] | `stat`, `lstat` and `open` do |
//! | [`resolve_for_create`] | `open` with `O_CREAT` does |
//! | [`resolve_parent`] | `mkdir`, `unlink` and `rename` do |
//! | [`descend`] | a list of plain names, for commands that follow no links |
//!
//! A walk never asks the tree for a parent. `..` returns to the previous directory of an [`Ancestry`], and an absolute
//! path or link returns to its first, so no path leaves the root.

use protocol::name::NameError;
use protocol::{EntryName, Errno, FileKind};
use std::marker::PhantomData;

/// The most symbolic links that one walk follows.
const LINKS_MAX: u32 = 40;
/// The longest path. `PATH_MAX` counts a final NUL as well.
const PATH_BYTES_MAX: usize = 4095;

/// The directories and links that a walk reads. An error from any method ends the walk.
pub trait Tree {
    /// A file of any kind, such as its attributes.
    type Node;
    /// The error of the methods and of the walk.
    type Error: From<Errno>;

    /// The kind of `node`.
    fn kind(node: &Self::Node) -> FileKind;

    /// Allows or refuses to resolve `component` in `directory`. Precedes every component, including `.`, `..` and the last.
    fn check_search(
        &mut self,
        directory: &Self::Node,
        component: &[u8],
    ) -> impl Future<Output = Result<(), Self::Error>>;

    /// The entry `name` of `directory`, or `None` if it has none.
    fn lookup(
        &mut self,
        directory: &Self::Node,
        name: &EntryName,
    ) -> impl Future<Output = Result<Option<Self::Node>, Self::Error>>;

    /// The target of `link`, an entry of `directory` that the walk is about to follow. `is_last`: it ends the path.
    fn read_link(
        &mut self,
        directory: &Self::Node,
        link: &Self::Node,
        is_last: bool,
    ) -> impl Future<Output = Result<Vec<u8>, Self::Error>>;
}

/// A node with the directories that lead to it from the root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ancestry<N> {
    /// The root comes first.
    ancestors: Vec<N>,
    node: N,
}

impl<N> Ancestry<N> {
    /// The directory that walks cannot leave.
    pub fn root(root: N) -> Self {
        Self { ancestors: Vec::new(), node: root }
    }

    /// Moves down to `child`, an entry of the current node.
    pub fn push(&mut self, child: N) {
        self.ancestors.push(std::mem::replace(&mut self.node, child));
    }

    /// The directories above the node, starting with the root.
    pub fn ancestors(&self) -> &[N] {
        &self.ancestors
    }

    /// The node at the end.
    pub fn node(&self) -> &N {
        &self.node
    }

    /// The node at the end, without its ancestors.
    pub fn into_node(self) -> N {
        self.node
    }

    /// Moves up to the parent. The root is its own parent.
    fn pop(&mut self) {
        if let Some(parent) = self.ancestors.pop() {
            self.node = parent;
        }
    }

    fn return_to_root(&mut self) {
        self.ancestors.truncate(1);
        self.pop();
    }
}

/// The treatment of a symbolic link in the last component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastLink {
    /// The path means the link's target.
    Follow,
    /// The path means the link, unless a slash follows its name.
    Keep,
}

/// The last component of a path. System calls differ in their errors for those that are not names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Last {
    /// An entry, which need not exist.
    Name(EntryName),
    /// No entry can have this name. A system call gives the error when it comes to look the name up.
    Illegal(Errno),
    /// `.`
    Dot,
    /// `..`
    DotDot,
    /// The path consists of slashes.
    Root,
}

impl Last {
    /// The name, or the error of looking it up. `None` for `.`, `..` and the root.
    pub fn name(&self) -> Option<Result<EntryName, Errno>> {
        match self {
            Self::Name(name) => Some(Ok(name.clone())),
            Self::Illegal(errno) => Some(Err(*errno)),
            Self::Dot | Self::DotDot | Self::Root => None,
        }
    }

    fn parse(component: &[u8]) -> Self {
        match component {
            b"." => Self::Dot,
            b".." => Self::DotDot,
            name => EntryName::new(name).map_or_else(|error| Self::Illegal(error.into()), Self::Name),
        }
    }
}

/// The result of [`resolve_parent`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parent<N> {
    /// The directory that holds the last component.
    pub directory: Ancestry<N>,
    /// The last component, which was not looked up.
    pub last: Last,
    /// Whether the path ends in a slash, so that it can only name a directory.
    pub has_trailing_slash: bool,
}

/// The result of [`resolve_for_create`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target<N> {
    /// The path names this node, which may be a directory.
    Existing(Ancestry<N>),
    /// The file is to be created as `name` in `directory`.
    Missing {
        /// An existing directory.
        directory: Ancestry<N>,
        /// The last name of the path, or of the dangling link that the path ends in.
        name: EntryName,
    },
}

/// The existing node at `path`. A relative path begins at `start`.
pub async fn resolve<T: Tree>(
    tree: &mut T,
    start: Ancestry<T::Node>,
    path: &[u8],
    last_link: LastLink,
) -> Result<Ancestry<T::Node>, T::Error> {
    check_path(path)?;
    Walk::new(tree, start, path).finish(last_link).await
}

/// The existing node at `path`, or the place for a new regular file. A trailing slash gives `EISDIR`.
///
/// `O_EXCL` and `O_NOFOLLOW` both need [`LastLink::Keep`].
pub async fn resolve_for_create<T: Tree>(
    tree: &mut T,
    start: Ancestry<T::Node>,
    path: &[u8],
    last_link: LastLink,
) -> Result<Target<T::Node>, T::Error> {
    check_path(path)?;
    let mut walk = Walk::new(tree, start, path);
    while let Some(component) = walk.advance_to_last().await? {
        if walk.has_trailing_slash && !matches!(component.as_slice(), b"." | b"..") {
            return Err(Errno::EISDIR.into());
        }
        match walk.step(&component, last_link).await? {
            Step::Entered => break,
            Step::Followed => {}
            Step::Missing(name) => return Ok(Target::Missing { directory: walk.at, name }),
        }
    }
    Ok(Target::Existing(walk.at))
}

/// The directory that holds the last component of `path`, after the search check of that directory.
pub async fn resolve_parent<T: Tree>(
    tree: &mut T,
    start: Ancestry<T::Node>,
    path: &[u8],
) -> Result<Parent<T::Node>, T::Error> {
    check_path(path)?;
    let mut walk = Walk::new(tree, start, path);
    let last = walk.advance_to_last().await?.map_or(Last::Root, |component| Last::parse(&component));
    Ok(Parent { directory: walk.at, last, has_trailing_slash: walk.has_trailing_slash })
}

/// Calls `lookup` for each name of `path`, beginning at `root`, and returns the last result.
///
/// Links are not followed, extra slashes are ignored, and the path may have any length. `lookup` reports missing entries
/// and nodes that are not directories. `illegal` makes the error for `.`, `..` and other components that are not names.
pub async fn descend<N, E: From<Errno>>(
    root: N,
    path: &[u8],
    lookup: impl AsyncFnMut(&N, &EntryName) -> Result<N, E>,
    illegal: impl Fn(&[u8], NameError) -> E,
) -> Result<N, E> {
    let mut tree = PlainNames { lookup, illegal, node: PhantomData };
    Ok(Walk::new(&mut tree, Ancestry::root(root), path).finish(LastLink::Keep).await?.into_node())
}

fn check_path(path: &[u8]) -> Result<(), Errno> {
    match path {
        [] => Err(Errno::ENOENT),
        _ if path.contains(&0) => Err(Errno::EINVAL),
        _ if path.len() > PATH_BYTES_MAX => Err(Errno::ENAMETOOLONG),
        _ => Ok(()),
    }
}

/// The outcome of resolving one component.
enum Step {
    /// The walk is at the node that the component names.
    Entered,
    /// The component named a link, whose target is now pending.
    Followed,
    /// The current directory has no such entry.
    Missing(EntryName),
}

struct Walk<'a, T: Tree> {
    tree: &'a mut T,
    at: Ancestry<T::Node>,
    /// The unresolved components, with the next one at the end.
    pending: Vec<Vec<u8>>,
    /// Whether a slash ends the path, or the target of a link in the last component.
    has_trailing_slash: bool,
    links_followed: u32,
}

impl<'a, T: Tree> Walk<'a, T> {
    fn new(tree: &'a mut T, at: Ancestry<T::Node>, path: &[u8]) -> Self {
        let mut walk = Self { tree, at, pending: Vec::new(), has_trailing_slash: false, links_followed: 0 };
        walk.prepend(path);
        walk
    }

    /// Puts the components of a path or link target before the pending ones.
    fn prepend(&mut self, path: &[u8]) {
        if path.starts_with(b"/") {
            self.at.return_to_root();
        }
        self.has_trailing_slash |= self.pending.is_empty() && path.ends_with(b"/");
        let components = path.rsplit(|byte| *byte == b'/').filter(|component| !component.is_empty());
        self.pending.extend(components.map(<[u8]>::to_vec));
    }

    /// Resolves all pending components but the last, and returns that one. `None` if none is pending.
    async fn advance_to_last(&mut self) -> Result<Option<Vec<u8>>, T::Error> {
        while let Some(component) = self.pending.pop() {
            self.require_directory()?;
            self.tree.check_search(self.at.node(), &component).await?;
            if self.pending.is_empty() {
                return Ok(Some(component));
            }
            if let Step::Missing(_) = self.step(&component, LastLink::Follow).await? {
                return Err(Errno::ENOENT.into());
            }
        }
        Ok(None)
    }

    /// Resolves all pending components.
    async fn finish(mut self, last_link: LastLink) -> Result<Ancestry<T::Node>, T::Error> {
        while let Some(component) = self.advance_to_last().await? {
            let link = if self.has_trailing_slash { LastLink::Follow } else { last_link };
            if let Step::Missing(_) = self.step(&component, link).await? {
                return Err(Errno::ENOENT.into());
            }
        }
        if self.has_trailing_slash {
            self.require_directory()?;
        }
        Ok(self.at)
    }

    async fn step(&mut self, component: &[u8], link: LastLink) -> Result<Step, T::Error> {
        debug_assert_eq!(
            T::kind(self.at.node()),
            FileKind::Directory,
            "components are resolved in directories"
        );
        match Last::parse(component) {
            Last::Illegal(errno) => return Err(errno.into()),
            Last::Dot | Last::Root => {}
            Last::DotDot => self.at.pop(),
            Last::Name(name) => match self.tree.lookup(self.at.node(), &name).await? {
                None => return Ok(Step::Missing(name)),
                Some(node) if T::kind(&node) == FileKind::Symlink && link == LastLink::Follow => {
                    self.follow(&node).await?;
                    return Ok(Step::Followed);
                }
                Some(node) => self.at.push(node),
            },
        }
        Ok(Step::Entered)
    }

    async fn follow(&mut self, link: &T::Node) -> Result<(), T::Error> {
        if self.links_followed == LINKS_MAX {
            return Err(Errno::ELOOP.into());
        }
        self.links_followed += 1;
        let target = self.tree.read_link(self.at.node(), link, self.pending.is_empty()).await?;
        check_path(&target)?;
        self.prepend(&target);
        Ok(())
    }

    fn require_directory(&self) -> Result<(), Errno> {
        if T::kind(self.at.node()) == FileKind::Directory { Ok(()) } else { Err(Errno::ENOTDIR) }
    }
}

/// The tree of [`descend`]. Every node counts as a directory, which leaves the check of kinds to `lookup`.
struct PlainNames<N, L, I> {
    lookup: L,
    illegal: I,
    node: PhantomData<N>,
}

impl<N, E, L, I> Tree for PlainNames<N, L, I>
where
    E: From<Errno>,
    L: AsyncFnMut(&N, &EntryName) -> Result<N, E>,
    I: Fn(&[u8], NameError) -> E,
{
    type Node = N;
    type Error = E;

    fn kind(_: &N) -> FileKind {
        FileKind::Directory
    }

    async fn check_search(&mut self, _: &N, component: &[u8]) -> Result<(), E> {
        EntryName::new(component).map(drop).map_err(|error| (self.illegal)(component, error))
    }

    async fn lookup(&mut self, directory: &N, name: &EntryName) -> Result<Option<N>, E> {
        (self.lookup)(directory, name).await.map(Some)
    }

    async fn read_link(&mut self, _: &N, _: &N, _: bool) -> Result<Vec<u8>, E> {
        Err(Errno::EINVAL.into())
    }
}

#[cfg(test)]
mod tests;
