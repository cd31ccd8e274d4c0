//! The data path's part in snapshots: it stamps changes, and reads and surveys what a snapshot has.

use super::attempt::Target;
use super::write_data::Payload;
use super::{Basis, DataClient, DataFailure, Piece, room, within};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use protocol::crc32c::crc32c;
use protocol::data::{DataReply, DataRequest};
use protocol::data_call::{Findings, Question, Revert, Survey, Versioning};
use protocol::ranges::{FileRange, Stored};
use protocol::split::Extent;
use protocol::{FileView, InodeId};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use tokio::task::JoinSet;

/// The stamps of one session's write leases on files with snapshots.
#[derive(Default)]
pub(super) struct Stamps {
    generation: u64,
    of: BTreeMap<InodeId, u64>,
}

fn versioned(versioning: Versioning) -> Payload {
    Payload { versioning: Some(versioning), ..Bytes::new().into() }
}

fn checked(answer: (DataReply, Bytes)) -> Result<Bytes, DataFailure> {
    match answer {
        (DataReply::Data { crc, .. } | DataReply::Objects { crc, .. }, bytes) if crc == crc32c(&bytes) => {
            Ok(bytes)
        }
        _ => Err(DataFailure::Corrupt("an answer about a snapshot does not match its checksum".to_owned())),
    }
}

impl DataClient {
    /// A write lease has changed. Its stamp is 0 if it has ended, or if the file has no snapshots.
    pub(crate) fn set_stamp(&self, generation: u64, file: InodeId, stamp: u64) {
        let mut stamps = self.stamps.borrow_mut();
        if stamps.generation != generation {
            *stamps = Stamps { generation, of: BTreeMap::new() };
        }
        match stamp {
            0 => stamps.of.remove(&file),
            _ => stamps.of.insert(file, stamp),
        };
    }

    pub(crate) fn stamp_of(&self, generation: u64, file: InodeId) -> Option<Versioning> {
        let stamps = self.stamps.borrow();
        let stamp = stamps.of.get(&file).filter(|_| stamps.generation == generation);
        stamp.copied().map(Versioning::Stamp)
    }

    /// Has the piece's primary write it with its own bytes of a snapshot.
    pub(crate) async fn revert(
        self: &Rc<Self>,
        basis: &Basis,
        piece: Piece,
        source: Revert,
    ) -> Result<i64, DataFailure> {
        let Piece { offset, length, .. } = piece;
        let request = |request, context| DataRequest::Zero { request, context, offset, length };
        let reverting = self.change(basis, piece, versioned(Versioning::Revert(Box::new(source))), request);
        within(room(&self.writing_kib, length).await, reverting).await
    }

    /// All bytes of a piece, with zeros where its object has none.
    pub(crate) fn read_at(
        self: Rc<Self>,
        snapshot: u64,
        view: Rc<FileView>,
        piece: Piece,
    ) -> LocalBoxFuture<'static, Result<Bytes, DataFailure>> {
        Box::pin(async move {
            let basis = Basis::new(self.meta.generation(), &view);
            let (context, Piece { offset, length, .. }) = (self.context(&basis, piece.object), piece);
            let request =
                DataRequest::Read { context, offset, length, floor: None, near: false, lease: false };
            let reading = self.execute(
                basis.generation,
                Target::Object(piece.object),
                &request,
                versioned(Versioning::At(snapshot)),
            );
            let bytes = checked(within(room(&self.reading_kib, length).await, reading).await?)?;
            if bytes.len() == length as usize {
                return Ok(bytes);
            }
            let mut padded = bytes.to_vec();
            padded.resize(length as usize, 0);
            Ok(padded.into())
        })
    }

    /// Asks about some bytes of a chunked file, which are not empty. The answer may be about a first part of them.
    pub(crate) fn survey_at<'a>(
        self: &'a Rc<Self>,
        (snapshot, view): (u64, &'a FileView),
        bytes: Range<u64>,
        question: &'a Question,
    ) -> LocalBoxFuture<'a, Result<Findings, DataFailure>> {
        Box::pin(async move {
            let file = self.chunked(view).await;
            // A file can be extended beyond its last possible chunk.
            if bytes.start >= file.size_max() {
                return Ok(Findings {
                    stored: Stored { spans: Vec::new(), until: bytes.end },
                    freed: Vec::new(),
                });
            }
            let bytes = bytes.start..bytes.end.min(file.size_max());
            let survey = Survey {
                range: FileRange::new(view, bytes.clone(), self.meta.fence()),
                snapshot,
                question: question.clone(),
            };
            let mut asking = JoinSet::new();
            for group in self.groups_of(&file, bytes.clone()) {
                asking.spawn_local(self.clone().survey_group_at(group, survey.clone()));
            }
            if asking.is_empty() {
                return Err(DataFailure::Rejected(format!("pool {} has no groups", file.pool)));
            }
            Ok(Findings::merge(asking.join_all().await.into_iter().collect::<Result<_, _>>()?, bytes.end))
        })
    }

    async fn survey_group_at(self: Rc<Self>, group: Extent, survey: Survey) -> Result<Findings, DataFailure> {
        let request = DataRequest::List { pg: group.pg, pg_num: group.pg_num, after: None, limit: 0 };
        let survey = versioned(Versioning::Survey(Box::new(survey)));
        let bytes =
            checked(self.execute(self.meta.generation(), Target::Group(group), &request, survey).await?)?;
        postcard::from_bytes(&bytes)
            .map_err(|_| DataFailure::Rejected("a survey was answered by something else".to_owned()))
    }
}
