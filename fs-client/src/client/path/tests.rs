use super::LastLink::{Follow, Keep};
use super::*;
use futures_util::FutureExt as _;
use std::ffi::OsStr;
use std::fs::{File, Metadata, create_dir_all, read_link, remove_file};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};

/// A temporary directory as a tree, whose nodes are local paths without links.
struct Local {
    root: tempfile::TempDir,
    /// The directory that may not be searched, or the link that may not be followed.
    refused: Option<PathBuf>,
}

impl Tree for Local {
    type Node = PathBuf;
    type Error = Errno;

    fn kind(node: &PathBuf) -> FileKind {
        match node.symlink_metadata().unwrap() {
            found if found.is_dir() => FileKind::Directory,
            found if found.is_symlink() => FileKind::Symlink,
            _ => FileKind::File,
        }
    }

    async fn check_search(&mut self, directory: &PathBuf, _: &[u8]) -> Result<(), Errno> {
        if self.refused.as_ref() == Some(directory) { Err(Errno::EACCES) } else { Ok(()) }
    }

    async fn lookup(&mut self, directory: &PathBuf, name: &EntryName) -> Result<Option<PathBuf>, Errno> {
        Ok(Some(directory.join(OsStr::from_bytes(name.as_bytes())))
            .filter(|path| path.symlink_metadata().is_ok()))
    }

    async fn read_link(&mut self, _: &PathBuf, link: &PathBuf, _: bool) -> Result<Vec<u8>, Errno> {
        if self.refused.as_ref() == Some(link) {
            return Err(Errno::EPERM);
        }
        Ok(read_link(link).unwrap().into_os_string().into_vec())
    }
}

impl Local {
    /// Each entry is `DIRECTORY/`, `LINK -> TARGET` or `FILE`.
    fn with(entries: &[&str]) -> Self {
        let tree = Self { root: tempfile::tempdir().unwrap(), refused: None };
        entries.iter().for_each(|entry| tree.add(entry));
        tree
    }

    fn add(&self, entry: &str) {
        match entry.split_once(" -> ") {
            Some((link, target)) => symlink(target, self.local(link)).unwrap(),
            None if entry.ends_with('/') => create_dir_all(self.local(entry)).unwrap(),
            None => drop(File::create(self.local(entry)).unwrap()),
        }
    }

    fn local(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    fn ancestry(&self, path: &str) -> Ancestry<PathBuf> {
        let mut ancestry = Ancestry::root(self.root.path().to_owned());
        Path::new(path).iter().for_each(|name| ancestry.push(ancestry.node().join(name)));
        ancestry
    }

    fn resolve(
        &mut self,
        start: &str,
        path: impl AsRef<[u8]>,
        link: LastLink,
    ) -> Result<Ancestry<PathBuf>, Errno> {
        let start = self.ancestry(start);
        resolve(self, start, path.as_ref(), link).now_or_never().unwrap()
    }

    fn for_create(&mut self, start: &str, path: &str, link: LastLink) -> Result<Target<PathBuf>, Errno> {
        let start = self.ancestry(start);
        resolve_for_create(self, start, path.as_bytes(), link).now_or_never().unwrap()
    }

    fn parent(&mut self, path: &str) -> Result<Parent<PathBuf>, Errno> {
        let start = self.ancestry("");
        resolve_parent(self, start, path.as_bytes()).now_or_never().unwrap()
    }
}

fn name(text: &str) -> EntryName {
    EntryName::new(text).unwrap()
}

/// Deep enough that the kernel stays in the temporary directory for every path of [`combinations`].
const START: &str = "1/2/3/4";

/// A tree with every kind of link, and all paths of up to three of its names.
fn combinations() -> (Local, Vec<String>) {
    let entries = [
        "dir/",
        "file",
        "to-dir -> dir",
        "to-file -> file",
        "to-link -> to-file",
        "dangling -> dir/new",
        "deep-dangling -> new/new",
        "dir-slash -> to-dir/",
        "file-slash -> file/",
        "new-slash -> new/",
        "up -> ..",
        "here -> .",
        "loop -> loop",
    ];
    let tree = Local::with(&[&format!("{START}/")]);
    for entry in entries {
        tree.add(&format!("{START}/{entry}"));
    }
    tree.add(&format!("{START}/dir/file"));
    tree.add(&format!("{START}/dir/to-file -> ../file"));
    let long = "x".repeat(256);
    let existing = entries.iter().filter_map(|entry| entry.split([' ', '/']).next());
    let names: Vec<&str> = existing.chain([".", "..", "new", &long]).collect();
    let (mut paths, mut prefixes) = (Vec::new(), vec![String::new()]);
    for _ in 0..3 {
        let longer: Vec<_> = prefixes
            .iter()
            .flat_map(|prefix| names.iter().map(move |name| format!("{prefix}{name}")))
            .collect();
        prefixes = longer.iter().map(|path| format!("{path}/")).collect();
        paths.extend(longer.into_iter().chain(prefixes.clone()));
    }
    (tree, paths)
}

fn inode(found: std::io::Result<Metadata>) -> Result<u64, Errno> {
    found.map(|found| found.ino()).map_err(|error| Errno::from(&error))
}

#[test]
fn paths_resolve_as_the_kernel_resolves_them() {
    let (mut tree, paths) = combinations();
    for path in paths {
        let local = tree.local(&format!("{START}/{path}"));
        for (link, expected) in [(Follow, local.metadata()), (Keep, local.symlink_metadata())] {
            let found =
                tree.resolve(START, &path, link).and_then(|found| inode(found.node().symlink_metadata()));
            assert_eq!(found, inode(expected), "{path} {link:?}");
        }
    }
}

#[test]
fn files_are_created_where_the_kernel_creates_them() {
    let (mut tree, paths) = combinations();
    let mut created = 0;
    for (path, link) in paths.iter().flat_map(|path| [(path, Follow), (path, Keep)]) {
        let target = tree.for_create(START, path, link);
        let flags = libc::O_CREAT | if link == Keep { libc::O_NOFOLLOW } else { 0 };
        let opened =
            File::options().write(true).custom_flags(flags).open(tree.local(&format!("{START}/{path}")));
        let found = target.and_then(|target| match target {
            Target::Existing(found) if Local::kind(found.node()) == FileKind::Directory => Err(Errno::EISDIR),
            Target::Existing(found) if Local::kind(found.node()) == FileKind::Symlink => Err(Errno::ELOOP),
            Target::Existing(found) => inode(found.node().metadata()),
            Target::Missing { directory, name } => {
                let new = directory.node().join(name.to_string());
                let found = inode(new.symlink_metadata());
                remove_file(new).expect("the kernel has created this file");
                created += 1;
                found
            }
        });
        assert_eq!(found, inode(opened.and_then(|file| file.metadata())), "{path} {link:?}");
    }
    assert!(created > 0);
}

#[test]
fn no_path_leaves_the_root() {
    let mut tree = Local::with(&[
        "a/b/",
        "file",
        "a/b/absolute -> /file",
        "a/b/relative -> ../../../../file",
        "a/top -> /",
    ]);
    for path in ["/file", "/../file", "../../../../file", "absolute", "relative", "../top/../file"] {
        assert_eq!(tree.resolve("a/b", path, Follow), Ok(tree.ancestry("file")), "{path}");
    }
    for path in ["/", "//", "../../..", "../top", "../top/.."] {
        assert_eq!(tree.resolve("a/b", path, Follow), Ok(tree.ancestry("")), "{path}");
    }
    assert_eq!(tree.for_create("a", "top", Follow), Ok(Target::Existing(tree.ancestry(""))));
}

#[test]
fn a_walk_follows_forty_links_in_total() {
    let mut tree = Local::with(&["0", "here -> ."]);
    (1..=41).for_each(|number| tree.add(&format!("{number} -> {}", number - 1)));
    assert_eq!(tree.resolve("", "40", Follow), Ok(tree.ancestry("0")));
    assert_eq!(tree.resolve("", "41", Follow), Err(Errno::ELOOP));
    assert_eq!(tree.resolve("", "here/40", Follow), Err(Errno::ELOOP));
    assert_eq!(tree.resolve("", "41", Keep), Ok(tree.ancestry("41")));
}

#[test]
fn the_parent_is_resolved_without_its_last_component() {
    let mut tree = Local::with(&["a/", "file", "link -> a"]);
    for (path, directory, last, has_trailing_slash) in [
        ("link/new", "a", Last::Name(name("new")), false),
        ("link", "", Last::Name(name("link")), false),
        ("file//", "", Last::Name(name("file")), true),
        ("a/.", "a", Last::Dot, false),
        ("a/../", "a", Last::DotDot, true),
        ("/", "", Last::Root, true),
    ] {
        let expected = Parent { directory: tree.ancestry(directory), last, has_trailing_slash };
        assert_eq!(tree.parent(path), Ok(expected), "{path}");
    }
    assert_eq!(tree.parent("file/new"), Err(Errno::ENOTDIR));
    assert_eq!(tree.parent("new/new"), Err(Errno::ENOENT));
    assert_eq!(tree.parent(&"x".repeat(256)).map(|found| found.last), Ok(Last::Illegal(Errno::ENAMETOOLONG)));
}

#[test]
fn the_tree_can_refuse_a_directory_or_a_link() {
    let mut tree = Local::with(&["a/", "a/file", "link -> a/file"]);
    tree.refused = Some(tree.local("a"));
    for path in ["a/file", "a/new", "a/.", "a/..", "link", &format!("a/{}", "x".repeat(256))] {
        assert_eq!(tree.resolve("", path, Follow), Err(Errno::EACCES), "{path}");
    }
    assert_eq!(tree.parent("a/new"), Err(Errno::EACCES));
    assert_eq!(tree.resolve("", "a/", Follow), Ok(tree.ancestry("a")));
    tree.refused = Some(tree.local("link"));
    assert_eq!(tree.resolve("", "link", Follow), Err(Errno::EPERM));
    assert_eq!(tree.resolve("", "link", Keep), Ok(tree.ancestry("link")));
}

#[test]
fn paths_are_bytes_of_limited_length() {
    let mut tree = Local::with(&["file"]);
    let binary = tree.root.path().join(OsStr::from_bytes(b"\xff"));
    File::create(&binary).unwrap();
    assert_eq!(tree.resolve("", b"\xff", Follow).map(Ancestry::into_node), Ok(binary));
    assert_eq!(tree.resolve("", "", Follow), Err(Errno::ENOENT));
    assert_eq!(tree.resolve("", "new/a\0", Follow), Err(Errno::EINVAL));
    assert_eq!(tree.resolve("", "/".repeat(4095), Follow), Ok(tree.ancestry("")));
    assert_eq!(tree.resolve("", "/".repeat(4096), Follow), Err(Errno::ENAMETOOLONG));
    assert_eq!(tree.resolve("file", ".", Follow), Err(Errno::ENOTDIR));
}

#[test]
fn a_descent_takes_only_plain_names() {
    let joined = |path: &str| {
        let lookup = async |parent: &String, name: &EntryName| match name.as_bytes() {
            b"new" => Err(Errno::ENOENT),
            _ => Ok(format!("{parent}/{name}")),
        };
        descend(String::new(), path.as_bytes(), lookup, |_, error| error.into()).now_or_never().unwrap()
    };
    assert_eq!(joined("a//b/").as_deref(), Ok("/a/b"));
    assert_eq!(joined("").as_deref(), Ok(""));
    assert_eq!(joined(&"/a".repeat(3000)), Ok("/a".repeat(3000)));
    assert_eq!(joined("/a/./b"), Err(Errno::EINVAL));
    assert_eq!(joined("/a/.."), Err(Errno::EINVAL));
    assert_eq!(joined("/new/.."), Err(Errno::ENOENT));
}
