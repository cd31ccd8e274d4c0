//! Changing a znode's data, ACL or counters, and checking its version.

use super::create::next_sequence;
use super::{Caller, Result, check_version, mode_for};
use crate::state::key;
use crate::state::prep::{self, Prep};
use crate::state::record::Inode;
use crate::state::znode::{Access, Node, system};
use bytes::Bytes;
use protocol::znode::{Acl, Error, Outcome, Stat, ZXID_MAX, acl, path};
use protocol::{SessionId, Timestamp};

/// A session that has no lease.
const NO_SESSION: SessionId = SessionId(0);

impl Prep<'_> {
    /// The znode to change, on which the caller has `right`.
    fn target(&self, caller: Caller<'_>, path: &str, right: u32) -> Result<(Node, Stat)> {
        if system::is_builtin(path) {
            return Err(Error::NoAuth.into());
        }
        let tree = self.tree()?;
        let node = tree.resolve(path)?;
        tree.rights(&node)?.check(right, caller.ids)?;
        let stat = tree.stat(&node)?;
        Ok((node, stat))
    }

    fn changed(&self, node: &Node) -> Result<Outcome> {
        Ok(Outcome::Changed(self.tree()?.stat(node)?))
    }

    pub(super) fn check_znode(&self, caller: Caller<'_>, path: &str, version: i32) -> Result<Outcome> {
        check_path(path)?;
        let found =
            if system::is_builtin(path) { 0 } else { self.target(caller, path, acl::READ)?.1.version };
        check_version(version, found).map(|()| Outcome::Checked)
    }

    pub(super) fn set_data(
        &mut self,
        caller: Caller<'_>,
        path: &str,
        data: Option<&Bytes>,
        version: i32,
    ) -> Result<Outcome> {
        check_path(path)?;
        let (mut node, stat) = self.target(caller, path, acl::WRITE)?;
        check_version(version, stat.version)?;
        let bytes = data.cloned().unwrap_or_default();
        if !node.is_regular() {
            return Err(Error::SpecialFile.into());
        }
        self.tree()?.check_size(bytes.len())?;
        let was_null = std::mem::replace(&mut node.znode.is_null, data.is_none());
        if node.inode.is_directory() {
            match self.tree()?.data_file(&node.inode)? {
                Some(mut file) => self.overwrite(&mut file, bytes)?,
                None if bytes.is_empty() => {}
                None => {
                    let is_public = node.inode.attr.mode & libc::S_IROTH != 0;
                    let access = if is_public { Access::Open } else { Access::Inherited };
                    self.add_data_file(&mut node.inode, &access, bytes)?;
                }
            }
            self.directory_data_changed(&mut node, path)?;
        } else {
            self.overwrite(&mut node.inode, bytes)?;
            if was_null != node.znode.is_null {
                self.put_znode(&node);
            }
            self.note_data(path.into(), &node)?;
        }
        self.changed(&node)
    }

    /// Counts a change of a directory's `.znode` as one of the directory.
    pub(super) fn directory_data_changed(&mut self, directory: &mut Node, path: &str) -> Result<()> {
        directory.inode.modified = self.revision;
        directory.inode.data_version += 1;
        directory.znode.data_time = Some(self.time);
        self.put_inode(&directory.inode);
        self.put_znode(directory);
        self.note_data(path.into(), directory)
    }

    /// Replaces a file's contents, as one version.
    fn overwrite(&mut self, file: &mut Inode, data: Bytes) -> Result<()> {
        self.clear_contents(file)?;
        self.put_contents(file, data);
        self.kill_privileges(file)?;
        self.touch(file);
        self.put_inode(file);
        Ok(())
    }

    /// Replaces the contents of a file anywhere in the tree, as one version.
    pub(in crate::state::prep) fn replace_contents(
        &mut self,
        file: &mut Inode,
        data: Bytes,
    ) -> prep::Result<()> {
        self.overwrite(file, data)?;
        self.note_if_exported(file)
    }

    /// Empties a file without counting that as a change. Write leases are recalled.
    pub(super) fn clear_contents(&mut self, file: &mut Inode) -> Result<()> {
        // Any other file never had a write lease or an object.
        if file.chunked || !file.truncations.is_empty() {
            let counted = (file.attr.mtime, file.modified, file.data_version);
            self.resize(NO_SESSION, file, 0)?;
            (file.attr.mtime, file.modified, file.data_version) = counted;
        }
        if file.attr.size > 0 {
            self.draft.delete(key::inline(file.attr.inode));
            file.attr.size = 0;
        }
        Ok(())
    }

    /// Fills an empty file. The caller writes its inode.
    pub(super) fn put_contents(&mut self, file: &mut Inode, data: Bytes) {
        assert!(!file.chunked && file.attr.size == 0, "the file is empty");
        (file.attr.size, file.data_revision) = (data.len() as u64, self.revision);
        file.set_allocated(file.attr.size);
        if !data.is_empty() {
            self.draft.put(key::inline(file.attr.inode), data);
        }
    }

    pub(super) fn set_acl(
        &mut self,
        caller: Caller<'_>,
        path: &str,
        list: &[Acl],
        version: i32,
    ) -> Result<Outcome> {
        check_path(path)?;
        let access = Access::of(acl::normalize(list, caller.ids)?);
        let (mut node, stat) = self.target(caller, path, acl::ADMIN)?;
        check_version(version, stat.aversion)?;
        if !node.is_regular() {
            return Err(Error::SpecialFile.into());
        }
        let veil = self.veil(&node)?;
        if let Some(mut file) = self.tree()?.data_file(&node.inode)? {
            self.set_mode(&mut file, &access);
        }
        node.inode.acl_version += 1;
        self.set_mode(&mut node.inode, &access);
        node.znode.access = access;
        self.put_znode(&node);
        self.note_opened(&node, path, veil)?;
        self.changed(&node)
    }

    fn set_mode(&mut self, inode: &mut Inode, access: &Access) {
        let kept = if inode.is_directory() { inode.attr.mode & (libc::S_ISGID | libc::S_ISVTX) } else { 0 };
        (inode.attr.mode, inode.attr.ctime) = (kept | mode_for(access, inode.is_directory()), self.time);
        self.put_inode(inode);
    }

    pub(super) fn restore_stat(
        &mut self,
        caller: Caller<'_>,
        path: &str,
        original: &Stat,
    ) -> Result<Outcome> {
        check_path(path)?;
        if !acl::is_superuser(caller.ids) {
            return Err(Error::NoAuth.into());
        }
        let (mut node, stat) = self.target(caller, path, acl::ADMIN)?;
        let (inode, counter) = (&mut node.inode, |version: i32| u64::from(version as u32 & 0x7fff_ffff));
        // Sequence numbers never go back, whatever the original says.
        inode.children_version += 2 * (next_sequence(original) - next_sequence(&stat)).max(0) as u64;
        (inode.data_version, inode.acl_version) = (counter(original.version), counter(original.aversion));
        inode.attr.btime = timestamp(original.ctime);
        match inode.is_directory() {
            true => node.znode.data_time = Some(timestamp(original.mtime)),
            false => inode.attr.mtime = timestamp(original.mtime),
        }
        self.schedule_sweep_of(&mut node);
        self.put_inode(&node.inode);
        self.put_znode(&node);
        self.changed(&node)
    }

    fn check_import(&self, caller: Caller<'_>) -> Result<()> {
        match (acl::is_superuser(caller.ids), self.is_full_zookeeper()?) {
            (false, _) => Err(Error::NoAuth.into()),
            (_, false) => Err(Error::OldCluster.into()),
            _ => Ok(()),
        }
    }

    /// Gives this transaction, which has changed nothing yet, a revision above `zxid`.
    pub(super) fn advance(&mut self, caller: Caller<'_>, zxid: u64) -> Result<Outcome> {
        self.check_import(caller)?;
        if zxid > ZXID_MAX {
            return Err(Error::TooLarge.into());
        }
        if zxid >= self.revision {
            self.draft.put(vec![key::SKIP], crate::state::record::encode(&(self.revision - 1)));
            self.revision = zxid + 1;
        }
        Ok(Outcome::Checked)
    }

    pub(super) fn restore_zxids(
        &mut self,
        caller: Caller<'_>,
        path: &str,
        original: &Stat,
    ) -> Result<Outcome> {
        check_path(path)?;
        self.check_import(caller)?;
        let (mut node, _) = self.target(caller, path, acl::ADMIN)?;
        let zxids = [original.czxid, original.mzxid, original.pzxid];
        if zxids.iter().any(|zxid| *zxid >= self.revision) {
            return Err(Error::BadVersion.into());
        }
        [node.inode.created, node.inode.modified, node.inode.children] = zxids;
        self.put_inode(&node.inode);
        self.changed(&node)
    }
}

fn check_path(path: &str) -> Result<()> {
    if path::is_legal(path) { Ok(()) } else { Err(Error::BadPath.into()) }
}

fn timestamp(ms: i64) -> Timestamp {
    Timestamp { seconds: ms.div_euclid(1000), nanoseconds: ms.rem_euclid(1000) as u32 * 1_000_000 }
}
