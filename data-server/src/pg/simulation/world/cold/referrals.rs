//! Clients that read coded bytes from the holders of their fragments.

use super::*;
use protocol::cold::referral::Referral;
use protocol::data::DataResponse;
use protocol::data_call::Versioning;

/// A client, and the number of its attempt.
pub(super) type Attempt = (usize, u64);

impl World {
    /// Every second read that goes to a primary accepts a referral.
    pub(in crate::pg::simulation::world) fn accept_referral(
        &mut self,
        attempt: Attempt,
        request: &DataRequest,
    ) -> Option<Versioning> {
        let DataRequest::Read { context, floor: None, .. } = request else { return None };
        let cold = self.cold.as_mut().filter(|_| attempt.1.is_multiple_of(2))?;
        cold.referable.insert(attempt, context.object);
        Some(Versioning::Referable)
    }

    /// Replaces a referral with its bytes as the holders have them now, or with an error.
    pub(in crate::pg::simulation::world) fn follow_referral(
        &mut self,
        attempt: Attempt,
        (mut response, payload): (DataResponse, Bytes),
    ) -> (DataResponse, Bytes) {
        let Ok(DataReply::Data { crc, placed: placed @ Some(_), .. }) = &mut response else {
            return (response, payload);
        };
        let (object, placement) = (self.cold().referable[&attempt], placed.take().expect("it was matched"));
        let referral = Referral::decode(&placement, &payload).expect("a referral decodes");
        let read = |(server, id, bytes): &(DataServerId, FragmentId, std::ops::Range<u32>)| {
            self.is_running(*server).then_some(())?;
            let (node, request) =
                (self.node(*server), Request::Read { pool: object.pool, id: *id, bytes: bytes.clone() });
            let own = (node.me(*server).store, SPACE);
            let ((answer, bytes), _) = holder::serve(&mut node.store, own, &request, &Bytes::new()).ok()?;
            let other = protocol::ObjectId { inode: protocol::InodeId(object.inode.0 + 1), ..object };
            assert!(!holder::belongs_to(&mut node.store, *id, other), "another file's ticket is of no use");
            (answer.is_ok() && holder::belongs_to(&mut node.store, *id, object)).then_some(bytes)
        };
        let sources = referral.sources.iter().map(read).collect::<Option<_>>();
        let Some(bytes) = sources.and_then(|sources| referral.assemble(&placement, sources)) else {
            self.cold().note("a referral has failed");
            return (Err(DataError::Unavailable("a holder has failed".into())), Bytes::new());
        };
        self.cold().note("a referral was followed");
        *crc = protocol::crc32c::crc32c(&bytes);
        (response, bytes)
    }
}
