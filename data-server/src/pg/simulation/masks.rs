//! Masked writes in the simulation: the clients' histories must not be able to tell them from plain ones.

use bytes::Bytes;
use protocol::data::DataRequest;
use protocol::mask::WriteMask;

/// Bytes that are put before a write and masked out.
const MARGIN: usize = 11;

/// Extends every third write to the left, over bytes that other clients write, with garbage that its mask leaves out.
pub(super) fn widen(mut body: DataRequest, payload: Bytes) -> (DataRequest, Bytes, Option<WriteMask>) {
    match &mut body {
        DataRequest::Write { request, offset, .. }
            if request.sequence % 3 == 0 && *offset as usize >= MARGIN =>
        {
            *offset -= MARGIN as u32;
            let data = [&[0xa5; MARGIN], &payload[..]].concat();
            let before: Vec<u8> =
                [0xa5; MARGIN].into_iter().chain(payload.iter().map(|byte| !byte)).collect();
            let mask = WriteMask::of_changes(&before, &data);
            (body, data.into(), Some(mask))
        }
        _ => (body, payload, None),
    }
}
