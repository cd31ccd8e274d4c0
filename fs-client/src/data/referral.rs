//! Reads of erasure-coded bytes from the holders of their fragments, to which a primary has [referred](Referral).

use super::{DataClient, attempt};
use bytes::Bytes;
use futures_util::future::try_join_all;
use protocol::cold::fragment::FragmentId;
use protocol::cold::referral::Referral;
use protocol::data::{DataRequest, ObjectContext, Placement};
use protocol::data_call::{DataCall, Versioning};
use protocol::{DataServerId, channel_kind};
use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A smaller read takes as many hops through the primary, which then sends only the bytes that were asked for.
const BYTES_MIN: u32 = 128 << 10;
/// Holders get so long. Then the primary is asked, which can decode around a late one.
const PATIENCE: Duration = Duration::from_millis(500);
/// After a failure, reads go through primaries for so long.
const PAUSE: Duration = Duration::from_secs(10);

/// Whether reads accept referrals.
#[derive(Debug, Default)]
pub(super) struct Referrals {
    failed_at: Cell<Option<Instant>>,
}

impl Referrals {
    pub(super) fn are_wanted(&self, length: u32) -> bool {
        length >= BYTES_MIN && self.failed_at.get().is_none_or(|at| at.elapsed() >= PAUSE)
    }

    /// The bytes of a reply that is a referral. `None` if the primary has to send them itself.
    pub(super) async fn follow(
        &self,
        client: &DataClient,
        context: &ObjectContext,
        (placement, payload): (&Placement, &[u8]),
    ) -> Option<Bytes> {
        let following = async {
            let referral = Referral::decode(placement, payload)?;
            let reads = referral.sources.iter().map(|source| read(client, context, source.clone()));
            referral.assemble(placement, try_join_all(reads).await.ok()?)
        };
        let bytes = timeout(PATIENCE, following).await.ok().flatten();
        if bytes.is_none() {
            self.failed_at.set(Some(Instant::now()));
        }
        bytes
    }
}

async fn read(
    client: &DataClient,
    context: &ObjectContext,
    (holder, fragment, bytes): (DataServerId, FragmentId, Range<u32>),
) -> Result<Bytes, ()> {
    let key = attempt::key_of(&client.map.current(), holder).ok_or(())?;
    let link = client.servers.connect(key).await.map_err(drop)?;
    let (context, offset, length) = (context.clone(), bytes.start, bytes.len() as u32);
    let request = DataRequest::Read { context, offset, length, floor: None, near: false, lease: false };
    let call =
        DataCall { request, form: channel_kind::DATA, versioning: Some(Versioning::Fragment(fragment)) };
    match link.calls().call(&call, Bytes::new()).await {
        Ok((Ok(_), bytes)) => Ok(bytes),
        _ => Err(()),
    }
}
