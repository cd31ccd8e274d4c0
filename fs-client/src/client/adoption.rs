//! Reading the files that `zabfs zookeeper export` moves into their znodes. Not part of the stable interface.

use crate::data::DataClient;
use crate::engine::{Engine, EngineConfig};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use protocol::znode::DATA_BYTES_MAX;
use protocol::{Attr, Errno, InodeId};
use std::rc::Rc;

/// An engine on a session that has none. It stays on the session's thread.
pub struct Reader(Rc<Engine>);

impl Reader {
    /// Must be called within a `LocalSet`.
    pub fn new(data: Rc<DataClient>) -> Self {
        let config = EngineConfig { read_only: true, name: String::new(), outlasts_silence: false };
        Self(Engine::start(data.meta().clone(), data, config, None))
    }

    /// A file's attributes, with the contents that belong to them if it is in chunks and fits into a znode.
    pub async fn read(&self, inode: InodeId) -> Result<(Attr, Option<Bytes>), Errno> {
        self.read_boxed(inode).await
    }

    fn read_boxed(&self, inode: InodeId) -> LocalBoxFuture<'_, Result<(Attr, Option<Bytes>), Errno>> {
        Box::pin(self.0.contents.read_settled(inode, DATA_BYTES_MAX as u32))
    }
}
