//! `zabfs zookeeper export`: switches the export's rules on, checks the existing entries, adopts them, and serves.

use super::ROLES;
use super::adopt::Adopter;
use super::report::Report;
use crate::client_arguments::ClientArguments;
use crate::znode_session::{INTERRUPTED, until_signal, with_session};
use anyhow::{Context as _, anyhow, bail, ensure};
use fs_client::client::path::descend;
use fs_client::meta::MetaFailure;
use fs_client::meta::znodes::Znodes;
use protocol::meta::{DirEntry, MetaReply, NewNode, ReadOp, WriteOp};
use protocol::text::{escape, escape_path};
use protocol::transport::Endpoint;
use protocol::znode::export::Step;
use protocol::znode::path::{DATA_NAME, PATH_BYTES_MAX, SYSTEM_NAME, is_legal_name};
use protocol::{EntryName, Errno, FileKind, InodeId};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

pub(super) const DIRECTORY_DEFAULT: &str = "/zk";
/// Entries that one request lists.
const PAGE: u32 = 1024;

/// Exports `directory`, or leaves the cluster without an export.
pub(super) fn run(client: &ClientArguments, directory: &Path) -> anyhow::Result<()> {
    with_session(client.resolve(ROLES)?, async |znodes, endpoint| export(znodes, endpoint, directory).await)
        .with_context(|| format!("cannot export {}", escape_path(directory)))
}

/// Exports the default directory unless another one is served.
pub(crate) fn ensure_any(client: &ClientArguments) -> anyhow::Result<()> {
    with_session(client.resolve(ROLES)?, async |znodes, endpoint| match znodes.export(Step::Show).await? {
        Some(export) if export.is_served => Ok(()),
        _ => export(znodes, endpoint, Path::new(DIRECTORY_DEFAULT)).await,
    })
    .with_context(|| format!("cannot export {DIRECTORY_DEFAULT}"))
}

async fn export(znodes: &Znodes, endpoint: &Endpoint, directory: &Path) -> anyhow::Result<()> {
    let shown = escape_path(directory);
    let served = znodes.export(Step::Show).await?.filter(|export| export.is_served);
    let inode = resolve(znodes, directory, served.is_none()).await;
    if let Some(export) = served {
        if inode.is_ok_and(|inode| inode == export.directory) {
            println!("{shown} is exported already.");
            return Ok(());
        }
        let path = path_of(znodes, export.directory).await?;
        bail!("{} is exported already, and a cluster has only one export", escape(&path));
    }
    let inode = inode?;
    ensure!(inode != InodeId::ROOT, "the root cannot be exported; choose a directory below it");
    znodes.export(Step::Begin(inode)).await?;
    let prepared = until_signal(prepare(znodes, endpoint, inode, directory)).await;
    if let Err(error) = prepared.unwrap_or_else(|| Err(anyhow!(INTERRUPTED))) {
        if !matches!(until_signal(znodes.export(Step::Abort(inode))).await, Some(Ok(_))) {
            eprintln!("zabfs: warning: the export's rules remain in force in {shown}");
        }
        return Err(error);
    }
    znodes.export(Step::Finish(inode)).await?;
    println!("{shown} is exported.");
    Ok(())
}

/// A directory's path from the root of the file system.
pub(super) async fn path_of(znodes: &Znodes, inode: InodeId) -> Result<Vec<u8>, MetaFailure> {
    match znodes.session().read(ReadOp::Path(inode)).await? {
        MetaReply::Bytes(path) => Ok(path),
        _ => Err(MetaFailure::Unexpected("a path")),
    }
}

/// The inode of `directory`. With `may_create`, its last name is created if it is missing.
async fn resolve(znodes: &Znodes, directory: &Path, may_create: bool) -> anyhow::Result<InodeId> {
    let is_name = |part: &Component| !matches!(part, Component::RootDir | Component::CurDir);
    let names: PathBuf = directory.components().filter(is_name).collect();
    let mut names_left = names.iter().count();
    let enter = async |&parent: &InodeId, name: &EntryName| {
        names_left -= 1;
        let shown = escape(name.as_bytes());
        let lookup = || znodes.session().read(ReadOp::Lookup { parent, name: name.clone() });
        let mut found = lookup().await;
        if may_create && found == Err(Errno::ENOENT.into()) {
            anyhow::ensure!(
                names_left == 0,
                "'{shown}' does not exist; give the path from the root of the file system, without the mount point"
            );
            let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
            let node =
                NewNode { kind: FileKind::Directory, mode: 0o755, uid, gid, rdev: 0, target: Vec::new() };
            found = znodes
                .session()
                .write(WriteOp::Create { parent, name: name.clone(), node, handle: None })
                .await;
        }
        if found == Err(Errno::EEXIST.into()) {
            found = lookup().await;
        }
        match found.with_context(|| format!("'{shown}'"))? {
            MetaReply::Entry(attr) if attr.kind == FileKind::Directory => Ok(attr.inode),
            _ => bail!("'{shown}' is not a directory"),
        }
    };
    let illegal = |name: &[u8], error| anyhow::Error::new(error).context(format!("'{}'", escape(name)));
    descend(InodeId::ROOT, names.as_os_str().as_bytes(), enter, illegal).await
}

/// Checks the whole subtree before it changes any of it.
async fn prepare(znodes: &Znodes, endpoint: &Endpoint, top: InodeId, directory: &Path) -> anyhow::Result<()> {
    let prefix = directory.components().as_path().as_os_str().as_bytes();
    let (mut walk, mut report) = (Walk::new(znodes, top), Report::new("checked"));
    while let Some((parent, entries)) = walk.next_page().await? {
        for entry in &entries {
            if let Some(cause) = obstacle(&parent, entry) {
                report.problem(&[prefix, &parent, b"/", entry.name.as_bytes()].concat(), cause);
            }
        }
        let below = entries.iter().filter(|entry| entry.attr.kind == FileKind::Directory);
        report.advance(below.map(|entry| entry.attr.size as usize).sum(), entries.len());
    }
    let (total, problems) = (report.done(), report.problems());
    if total == 0 {
        return Ok(());
    }
    report.end(&format!("Checked {total} entries."));
    ensure!(problems == 0, "{problems} entries cannot be znodes; rename, copy or remove those listed above");

    let (mut walk, mut report) = (Walk::new(znodes, top), Report::new("adopted"));
    let mut adopter = Adopter::new(znodes, endpoint);
    report.advance(total as usize, 0);
    while let Some((_, entries)) = walk.next_page().await? {
        for entry in entries.iter().filter(|entry| entry.attr.kind != FileKind::Directory) {
            adopter.push(entry.attr).await?;
        }
        report.advance(0, entries.len());
    }
    let moved = adopter.finish().await?;
    report.end(&format!("Moved {moved} files from the data servers into their znodes."));
    Ok(())
}

/// Why an entry cannot be in the export. `parent` is its directory's path within it, empty at the top.
fn obstacle(parent: &[u8], DirEntry { name, attr, .. }: &DirEntry) -> Option<String> {
    let Ok(name) = std::str::from_utf8(name.as_bytes()) else { return Some("the name is not UTF-8".into()) };
    Some(match name {
        _ if !is_legal_name(name) => "the name has a character that ZooKeeper forbids".into(),
        SYSTEM_NAME if parent.is_empty() => "ZooKeeper reserves this name".into(),
        DATA_NAME if attr.kind != FileKind::File => "this name is reserved for a regular file".into(),
        _ if name != DATA_NAME && parent.len() + 1 + name.len() > PATH_BYTES_MAX => {
            format!("the znode's path would be longer than {PATH_BYTES_MAX} bytes")
        }
        _ if attr.kind != FileKind::Directory && attr.nlink > 1 => {
            format!("it has {} hard links", attr.nlink)
        }
        _ => return None,
    })
}

/// Lists a subtree, depth first.
struct Walk<'a> {
    znodes: &'a Znodes,
    /// Directories with their paths and the cookies to continue at.
    pending: Vec<(InodeId, Vec<u8>, u64)>,
}

impl<'a> Walk<'a> {
    fn new(znodes: &'a Znodes, top: InodeId) -> Self {
        Self { znodes, pending: vec![(top, Vec::new(), 0)] }
    }

    /// Some entries, and the path of their directory.
    async fn next_page(&mut self) -> Result<Option<(Vec<u8>, Vec<DirEntry>)>, MetaFailure> {
        let Some((inode, path, cookie)) = self.pending.pop() else { return Ok(None) };
        let (entries, is_last) =
            match self.znodes.session().read(ReadOp::Readdir { inode, cookie, limit: PAGE }).await {
                Ok(MetaReply::Entries { entries, end }) => (entries, end),
                Ok(_) => return Err(MetaFailure::Unexpected("a listing")),
                Err(MetaFailure::Errno(Errno::ENOENT | Errno::ESTALE)) => (Vec::new(), true),
                Err(failure) => return Err(failure),
            };
        self.pending
            .extend(entries.last().filter(|_| !is_last).map(|last| (inode, path.clone(), last.cookie)));
        for entry in entries.iter().filter(|entry| entry.attr.kind == FileKind::Directory) {
            self.pending.push((entry.attr.inode, [&path[..], b"/", entry.name.as_bytes()].concat(), 0));
        }
        Ok(Some((path, entries)))
    }
}
