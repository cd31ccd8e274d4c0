//! Hands the existing files of a new export to the leader, with the contents of those that become inline.

use super::export::path_of;
use crate::znode_session::BATCH_MAX;
use anyhow::{Context as _, bail};
use fs_client::client::adoption::Reader;
use fs_client::data::DataClient;
use fs_client::meta::MetaFailure;
use fs_client::meta::znodes::Znodes;
use futures_util::future::try_join_all;
use protocol::meta::{MetaReply, ReadOp};
use protocol::text::escape;
use protocol::transport::Endpoint;
use protocol::znode::DATA_BYTES_MAX;
use protocol::znode::export::{Adoption, Step};
use protocol::{Attr, Errno, FileKind, Layout};
use std::time::Duration;
use tokio::time::timeout;

/// Most files whose contents are in memory at once.
const READS_MAX: usize = 16;
/// How often a file that keeps changing is tried.
const ATTEMPTS_MAX: u32 = 100;
/// How long the data servers may take for one file.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
struct Inspected {
    attr: Attr,
    /// It is in chunks, and is to become inline.
    moves: bool,
}

pub(super) struct Adopter<'a> {
    znodes: &'a Znodes,
    reader: Reader,
    batch: Vec<Attr>,
    moved: u64,
}

impl<'a> Adopter<'a> {
    pub(super) fn new(znodes: &'a Znodes, endpoint: &Endpoint) -> Self {
        let data = DataClient::new(endpoint.clone(), znodes.session().clone(), znodes.map().clone());
        Self { znodes, reader: Reader::new(data), batch: Vec::new(), moved: 0 }
    }

    /// Adopts an entry other than a directory, now or later.
    pub(super) async fn push(&mut self, attr: Attr) -> anyhow::Result<()> {
        self.batch.push(attr);
        if self.batch.len() < BATCH_MAX { Ok(()) } else { self.flush().await }
    }

    /// Adopts the rest. Returns how many files became inline.
    pub(super) async fn finish(mut self) -> anyhow::Result<u64> {
        self.flush().await.map(|()| self.moved)
    }

    async fn flush(&mut self) -> anyhow::Result<()> {
        let batch = std::mem::take(&mut self.batch);
        let files = try_join_all(batch.into_iter().map(|attr| self.inspect(attr))).await?;
        let (mut single, mut plain): (Vec<_>, Vec<_>) = files.into_iter().partition(|file| file.moves);
        let adoptions = plain.iter().map(|file| Adoption { attr: file.attr, contents: None });
        match self.znodes.export(Step::Adopt(adoptions.collect())).await {
            Ok(_) => {}
            // One of them has changed or is gone.
            Err(MetaFailure::Errno(_)) => single.append(&mut plain),
            Err(failure) => return Err(failure.into()),
        }
        for files in single.chunks(READS_MAX) {
            let moved = try_join_all(files.iter().map(|file| self.adopt_named(file))).await?;
            self.moved += moved.into_iter().map(u64::from).sum::<u64>();
        }
        Ok(())
    }

    /// As [`Self::adopt`], with the file's path in the error.
    async fn adopt_named(&self, file: &Inspected) -> anyhow::Result<bool> {
        let error = match self.adopt(file.clone()).await {
            Ok(is_moved) => return Ok(is_moved),
            Err(error) => error,
        };
        let inode = file.attr.inode;
        let path =
            path_of(self.znodes, inode).await.unwrap_or_else(|_| format!("inode {inode}").into_bytes());
        Err(error.context(escape(&path).to_string()))
    }

    /// Adopts one file, and inspects it again whenever it has changed. Returns whether it became inline.
    async fn adopt(&self, mut file: Inspected) -> anyhow::Result<bool> {
        for _ in 0..ATTEMPTS_MAX {
            let read = match file.moves {
                true => timeout(READ_TIMEOUT, self.reader.read(file.attr.inode))
                    .await
                    .context("the data servers do not answer")?,
                false => Ok((file.attr, None)),
            };
            let Some((attr, contents)) = unless_gone(read.map_err(MetaFailure::from))? else {
                return Ok(false);
            };
            let is_moved = contents.is_some();
            match self.znodes.export(Step::Adopt(vec![Adoption { attr, contents }])).await {
                Err(MetaFailure::Errno(Errno::EAGAIN)) => {}
                adopted => return Ok(unless_gone(adopted)?.is_some() && is_moved),
            }
            let getattr = self.znodes.session().read(ReadOp::Getattr(file.attr.inode)).await;
            let Some(MetaReply::Attr(attr)) = unless_gone(getattr)? else { return Ok(false) };
            file = self.inspect(attr).await?;
        }
        bail!("it changed {ATTEMPTS_MAX} times while it was read; stop the program that writes it")
    }

    async fn inspect(&self, attr: Attr) -> Result<Inspected, MetaFailure> {
        if attr.kind != FileKind::File || attr.size > DATA_BYTES_MAX as u64 {
            return Ok(Inspected { attr, moves: false });
        }
        match unless_gone(self.znodes.session().read(ReadOp::Confirm { inode: attr.inode, known: 0 }).await)?
        {
            Some(MetaReply::Confirmed { view, .. }) => {
                Ok(Inspected { attr, moves: view.is_some_and(|view| view.layout == Layout::Chunks) })
            }
            Some(_) => Err(MetaFailure::Unexpected("a layout")),
            None => Ok(Inspected { attr, moves: false }),
        }
    }
}

/// `None` if the file was deleted meanwhile.
fn unless_gone<T>(result: Result<T, MetaFailure>) -> Result<Option<T>, MetaFailure> {
    match result {
        Err(MetaFailure::Errno(Errno::ENOENT | Errno::ESTALE)) => Ok(None),
        result => result.map(Some),
    }
}
