//! What the gateways need of the engine beside the calls on paths.

use super::Call;
use super::walk::replaced;
use crate::engine::{NewInode, OpenFile, OpenMode};
use crate::meta::MetaClient;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use protocol::claim::Step;
use protocol::handle::Purpose;
use protocol::{Errno, FileKind, InodeId};
use std::rc::Rc;

impl<'a> Call<'a> {
    pub(in crate::client) fn meta(self) -> &'a Rc<MetaClient> {
        &self.vfs.meta
    }

    pub(in crate::client) fn alias(self, within: (u64, InodeId), inode: InodeId) -> InodeId {
        self.vfs.engine.snapshots().alias(Some(within), inode)
    }

    pub(in crate::client) fn claim(
        self,
        file: &'a OpenFile,
        step: Step,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(
            async move { self.vfs.engine.namespace.claim(self.change_of(file)?, file.inode(), &step).await },
        )
    }

    pub(in crate::client) fn overwrite(
        self,
        file: &'a OpenFile,
        offset: u64,
        data: Bytes,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let (change, lock) =
                (self.change_of(file)?, self.vfs.inode_locks.get_or(file.inode(), Default::default));
            let _shared = lock.read().await;
            self.vfs
                .engine
                .contents
                .write_within(change, file, (offset, data), !self.from.who.is_root())
                .await
                .map_err(replaced)
        })
    }

    pub(in crate::client) fn open_inode(
        self,
        inode: InodeId,
        writes: bool,
    ) -> LocalBoxFuture<'a, Result<Rc<OpenFile>, Errno>> {
        Box::pin(async move {
            let mode = OpenMode { writes, appends: false, purpose: Purpose::Access };
            Ok(self.register(self.vfs.engine.open(inode, mode, None).await?.into_upload()))
        })
    }

    pub(in crate::client) fn create_unnamed_in(
        self,
        directory: InodeId,
        owner: (u32, u32),
    ) -> LocalBoxFuture<'a, Result<Rc<OpenFile>, Errno>> {
        Box::pin(async move {
            let new = NewInode::new(FileKind::File, (0o666, 0o022), owner);
            Ok(self.register(
                self.vfs
                    .engine
                    .namespace
                    .create_unnamed(self.change()?, directory, new, true)
                    .await?
                    .1
                    .into_upload(),
            ))
        })
    }

    pub(in crate::client) fn grow(
        self,
        file: &'a OpenFile,
        size: u64,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let grow = self.vfs.engine.contents.grow(self.change_of(file)?, file, size);
            self.alone(file.inode(), grow).await.map_err(replaced)
        })
    }

    pub(in crate::client) fn settle(self, file: &'a OpenFile) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            self.sync(file).await?;
            self.vfs.engine.files.return_lease(file).await;
            Ok(())
        })
    }
}
