//! Reads of coded bytes from their holders.

use super::*;
use protocol::cold::referral::Referral;

const CODED: &[u8] = b"coded";

/// The answers of a primary that refers, and of the holder.
pub(super) fn serve(world: &World, call: &DataCall) -> Option<(DataResponse, Bytes)> {
    let (fragment, length) = (world.fragment.clone()?, CODED.len() as u32);
    let (placed, payload) = match call.versioning.as_ref()? {
        Versioning::Fragment(_) => (None, fragment),
        _ => {
            let mut referral = Referral::default();
            referral.sources.push((DataServerId(2), [7; 12], 0..length));
            referral.units.push((crc32c(CODED), vec![(0, length)]));
            let (placement, payload) = referral.encode(0, length);
            (Some(placement), payload)
        }
    };
    let crc = crc32c(&payload);
    Some((Ok(DataReply::Data { crc, at: AT, member: None, changed: 0, placed, leased: false }), payload))
}

/// The first byte of a read: `c` from the holder, and `x` from the primary.
async fn first_byte(setup: &Setup, length: u32) -> u8 {
    let read = setup.client.read(&basis(), Piece { length, ..piece() }, Source::Primary).await;
    read.expect("it is read").bytes[0]
}

#[test]
fn a_large_read_goes_to_the_holders_and_a_small_one_does_not() {
    run(async {
        let setup = setup_of(World { fragment: Some(CODED.into()), ..World::default() }).await;
        assert_eq!([first_byte(&setup, 1 << 20).await, first_byte(&setup, 4096).await], *b"cx");
    });
}

#[test]
fn the_primary_is_asked_after_a_holder_was_wrong_or_silent() {
    for (fragment, mute) in [(&b"cOded"[..], None), (CODED, Some(2))] {
        run(async {
            let setup = setup_of(World { fragment: Some(fragment.into()), mute, ..World::default() }).await;
            assert_eq!(first_byte(&setup, 1 << 20).await, b'x');
            assert!(!setup.client.referrals.are_wanted(1 << 20), "the next read does not wait again");
        });
    }
}
