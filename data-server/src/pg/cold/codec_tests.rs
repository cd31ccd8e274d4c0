use super::*;
use crate::pg::cold::Record;
use protocol::{DataServerId, StoreUuid};
use rand_core::{Rng, SeedableRng};

const START: u32 = 4 << 20;

/// A segment with a hole, an odd end, and units that compress and that do not.
fn coded(code: Code, is_compressed: bool) -> (Bytes, Stripe, Vec<Bytes>) {
    let mut bytes = vec![0; 700_001];
    rand_chacha::ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut bytes);
    bytes[8192..135_168].fill(0);
    bytes[300_000..400_000].iter_mut().for_each(|byte| *byte &= 3);
    let (bytes, mut policy) = (Bytes::from(bytes), Policy::default());
    policy.is_compressed = is_compressed;
    let place = |index| Place { id: [index; 12], server: DataServerId(index.into()), store: StoreUuid(7) };
    let (places, data) = (
        (0..code.k + code.m).map(place).collect(),
        vec![START..START + 8192, START + 135_168..START + 700_001],
    );
    let source = Source {
        start: START,
        bytes: bytes.clone(),
        data,
        code,
        policy,
        places,
        geometry: Geometry::default(),
    };
    let (stripe, fragments) = encode(source).unwrap();
    (bytes, stripe, fragments)
}

fn parts(fragments: &[Bytes], range: &Range<u32>, lost: u32) -> Vec<Option<Part>> {
    let part = |(index, bytes): (usize, &Bytes)| {
        (lost & 1 << index == 0).then(|| (range.clone(), bytes.slice(indices(range, 0))))
    };
    fragments.iter().enumerate().map(part).collect()
}

#[test]
fn any_k_fragments_give_every_byte_and_every_other_fragment() {
    for (k, m) in [(1, 0), (1, 2), (2, 1), (3, 2), (4, 2), (5, 3), (5, 4), (2, 4), (16, 1)] {
        let (bytes, stripe, fragments) = coded(Code::new(k, m), k != 2);
        let (whole, all) = (0..stripe.fragment_bytes, Vec::from_iter(0..fragments.len()));
        for lost in (0_u32..1 << (k + m)).filter(|lost| lost.count_ones() == u32::from(m)) {
            let one = lost as usize % stripe.units.len();
            for units in [0..stripe.units.len(), one..one + 1] {
                let read = decode(
                    &stripe,
                    &parts(&fragments, &window(&stripe, &needs(&stripe, &units)), lost),
                    &units,
                );
                assert!(
                    read.unwrap() == bytes[indices(&stripe.span(&units), START)],
                    "{k}+{m} without {lost:b}"
                );
            }
            assert!(rebuild(&stripe, &parts(&fragments, &whole, lost), &all).unwrap() == fragments);
        }
        assert_eq!(decode(&stripe, &parts(&fragments, &whole, (2 << m) - 1), &(0..1)), None);
    }
}

#[test]
fn a_wrong_fragment_gives_nothing() {
    let (_, stripe, mut fragments) = coded(Code::new(4, 2), true);
    fragments[1] = fragments[1].iter().map(|byte| byte ^ 1).collect();
    for lost in [0, 1] {
        let parts = parts(&fragments, &(0..stripe.fragment_bytes), lost);
        assert_eq!(decode(&stripe, &parts, &(0..stripe.units.len())), None);
        assert_eq!(rebuild(&stripe, &parts, &[1 - lost as usize]), None);
    }
}

#[test]
fn bad_blocks_lose_only_the_offsets_at_which_more_than_m_meet() {
    for (k, m, blocks, is_lost) in
        [(1, 2, [0, 0, 5], false), (2, 1, [0, 1, 40], false), (2, 1, [0, 0, 40], true)]
    {
        let (bytes, mut stripe, mut fragments) = coded(Code::new(k, m), true);
        let (whole, before) = (0..stripe.fragment_bytes, fragments.clone());
        let damage = blocks.map(|block| Damage::from_iter(Some(block * 4096..(block + 1) * 4096)));
        for (index, damage) in damage.iter().enumerate() {
            let mut rotten = fragments[index].to_vec();
            rotten[indices(&damage[0], 0)].fill(0);
            (fragments[index], stripe.fragments[index].damage) = (rotten.into(), damage.clone());
        }
        assert_eq!(stripe.intact(&whole, |_| true) < stripe.k(), is_lost);
        let parts = salvage(&stripe, &parts(&fragments, &whole, 0), &damage, &whole);
        assert!(rebuild(&stripe, &parts, &[0, 1, 2]) == (!is_lost).then_some(before));
        assert_eq!(decode(&stripe, &parts, &(0..1)).is_none(), is_lost);
        let others = 2..stripe.units.len();
        assert!(decode(&stripe, &parts, &others).unwrap() == bytes[indices(&stripe.span(&others), START)]);
    }
}

/// A record has the checksums of its fragments, so this pins the cells, the parity of every code, and the record's encoding.
#[test]
fn stored_stripes_keep_their_format() {
    let stripe = |number: u8| (number.into(), coded(Code::new(1 + number / 4, 1 + number % 4), false).1);
    let record = Record { stripes: (0..64).map(stripe).collect(), ..Record::default() };
    let encoded = record.encode();
    assert_eq!((encoded.len(), crc32c(&encoded)), (26_833, 2_517_868_320));
    let punched = Record { punch: Some(4096..12_288), ..record.clone() };
    assert_eq!(punched.encode(), [&[2], &encoded[1..], &[0x80, 0x20, 0x80, 0x60]].concat());
    assert_eq!(Record::decode(&punched.encode()), Some(punched));
    assert_eq!(Record::decode(&encoded), Some(record));
    assert_eq!(Record::decode(&encoded[..encoded.len() - 1]), None);
}
