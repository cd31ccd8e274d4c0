//! Answers calls about fragments. Whatever the cores will read is first brought into memory.

use super::calls::CALL_TIMEOUT;
use crate::driver::{Access, Driver};
use crate::pg::cold::{Answer, RECORDS, holder, record_of};
use crate::store::{ObjectInfo, ObjectKey, StoreError};
use bytes::Bytes;
use futures_util::future::join_all;
use protocol::cold::fragment::{BYTES_MAX, FragmentId, NAMED_MAX, Refusal, Reply, Request};
use protocol::data::{DataError, DataReply, DataResponse, IO_MAX};
use protocol::identity::{PeerIdentity, Role};
use protocol::replication::{GroupObject, Position};
use protocol::transport::Channel;
use protocol::transport::rpc::{ServeLimits, serve_rpc};
use protocol::{DataServerId, InodeId, ObjectId, PgId};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

/// A listing reads the records of at most so many chunks.
const RECORDS_MAX: usize = 256;

/// Serves a channel of a data server or an administrator.
pub(crate) async fn serve(driver: Rc<Driver>, channel: Channel) {
    let handler = move |peer: Arc<PeerIdentity>, request: Request, payload| {
        let driver = driver.clone();
        async move {
            match (peer.role, &request) {
                (Role::Data, _) => answer(driver, Some(DataServerId(peer.id)), request, payload).await,
                (Role::Admin, Request::Unreadable { .. }) => answer(driver, None, request, payload).await,
                _ => (Err(Refusal::Invalid("only data servers handle fragments".into())), Bytes::new()),
            }
        }
    };
    if let Err(error) = serve_rpc(channel, ServeLimits::default(), handler).await {
        tracing::debug!("a channel for fragments ended: {error}");
    }
}

pub(super) async fn answer(
    driver: Rc<Driver>,
    asker: Option<DataServerId>,
    request: Request,
    payload: Bytes,
) -> Answer {
    let pg = match &request {
        Request::Orphans { pg, fragments } => {
            join_all(fragments.iter().take(NAMED_MAX).map(|(_, chunk)| warm_record(&driver, *pg, *chunk)))
                .await;
            *pg
        }
        Request::Unreadable { group, after } => {
            warm_records(&driver, group.pg, *after, RECORDS_MAX).await;
            group.pg
        }
        _ => {
            return as_holder(&driver, request, payload).await.unwrap_or_else(|error| {
                match error {
                    StoreError::Corrupt { .. } => driver.corrupt_blocks.update(|count| count + 1),
                    StoreError::Failed(_) | StoreError::Damaged(_) => driver.fail(&error.to_string()),
                    _ => {}
                }
                (Err(holder::refusal(&error)), Bytes::new())
            });
        }
    };
    let mut response = Err(Refusal::Unavailable("this server does not have the group".into()));
    driver.step(pg, |replica, cx| response = replica.answer_cold(cx, asker, &request));
    (response, Bytes::new())
}

/// Serves a client that follows a referral. Its ticket is for `object`.
pub(in crate::driver) async fn read_fragment(
    driver: &Rc<Driver>,
    object: ObjectId,
    id: FragmentId,
    bytes: Range<u32>,
) -> (DataResponse, Bytes) {
    let store = driver.store.clone();
    let belongs = move || holder::belongs_to(&mut Access::new(&store), id, object);
    let belongs = match driver.store.is_index_slow() {
        true => tokio::task::spawn_blocking(belongs).await.unwrap_or(false),
        false => belongs(),
    };
    let request = Request::Read { pool: object.pool, id, bytes };
    if belongs && let (Ok(Reply::Data(crc)), data) = answer(driver.clone(), None, request, Bytes::new()).await
    {
        let at = Position::default();
        return (
            Ok(DataReply::Data { crc, at, member: None, changed: 0, placed: None, leased: false }),
            data,
        );
    }
    (Err(DataError::Unavailable(format!("this server cannot read that fragment of {object}"))), Bytes::new())
}

async fn as_holder(driver: &Driver, request: Request, payload: Bytes) -> Result<Answer, StoreError> {
    if let Request::Read { pool, id, bytes } = &request {
        let key = holder::key(*pool, *id);
        driver
            .warm_part(PgId::from_u64(key.pg), (object_of(key), bytes.start..bytes.end.min(BYTES_MAX)), true)
            .await;
    }
    let (store, own, began) = (driver.store.clone(), driver.me.store, Instant::now());
    let (is_slow, bytes) = (
        matches!(request, Request::Verify { .. } | Request::Salvage { .. } | Request::Digest { .. }),
        payload.len(),
    );
    let serve = move || holder::serve(&mut Access::new(&store), (own, store.space()), &request, &payload);
    if is_slow {
        let served = tokio::task::spawn_blocking(serve).await;
        return Ok(served.map_err(|error| StoreError::Failed(error.to_string()))??.0);
    }
    let (answer, ticket) = loop {
        if driver.ending.borrow().is_some() {
            return Ok((Err(Refusal::Unavailable("the data server is stopping".into())), Bytes::new()));
        }
        match serve() {
            Err(StoreError::Busy) => driver.store.room().await?,
            served => break served?,
        }
    };
    drop(serve);
    if let Some(ticket) = ticket {
        driver.stripes.may_have_orphans.update(|may| may || began.elapsed() > CALL_TIMEOUT / 2);
        driver.syncs.borrow_mut().submitted(bytes);
        driver.store.durable(ticket).await?;
    }
    Ok(answer)
}

fn object_of(key: ObjectKey) -> GroupObject {
    GroupObject { inode: InodeId(key.inode), chunk: key.chunk }
}

fn has_stripes(driver: &Driver, pg: PgId) -> bool {
    driver.groups.borrow().get(&pg).is_some_and(|replica| replica.has_stripes() && replica.is_active())
}

pub(in crate::driver) async fn warm_record(driver: &Driver, pg: PgId, chunk: GroupObject) {
    if has_stripes(driver, pg) {
        driver.warm_part(pg, (record_of(chunk), 0..IO_MAX), false).await;
    }
}

/// Warms the records of the next chunks. Returns how many chunks a listing may have, of at most `limit`.
pub(in crate::driver) async fn warm_records(
    driver: &Driver,
    pg: PgId,
    after: Option<GroupObject>,
    limit: usize,
) -> usize {
    if !has_stripes(driver, pg) {
        return limit;
    }
    let (after, limit) =
        (record_of(after.unwrap_or(GroupObject { inode: InodeId(0), chunk: 0 })), limit.min(RECORDS_MAX));
    driver.warm_index(ObjectKey { pg: pg.to_u64(), inode: after.inode.0, chunk: after.chunk }, limit).await;
    let listed =
        driver.store.list(pg.to_u64(), Some((after.inode.0, after.chunk)), limit).unwrap_or_default();
    let records =
        listed.into_iter().filter(|(key, _)| RECORDS.contains(&key.inode)).map(|(key, _)| object_of(key));
    join_all(records.chain([after]).map(|record| driver.warm_part(pg, (record, 0..IO_MAX), false))).await;
    limit
}

/// Makes listed chunks show the allocated bytes that their files count.
pub(in crate::driver) fn add_coded_bytes(
    driver: &Rc<Driver>,
    pg: PgId,
    rows: &mut [(ObjectKey, ObjectInfo)],
) -> Result<(), DataError> {
    if !has_stripes(driver, pg) {
        return Ok(());
    }
    let mut result = Err(driver.not_primary(pg));
    driver.step(pg, |replica, cx| {
        result = rows.iter_mut().try_for_each(|(key, info)| {
            replica.coded_bytes(cx, object_of(*key)).map(|bytes| info.allocated_bytes += bytes)
        });
    });
    result
}
