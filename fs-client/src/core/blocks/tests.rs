use super::*;
use proptest::prelude::*;

const FILE: InodeId = InodeId(9);
const READ: Cover = Cover { read: Some(1), exclusive: None, write_behind: None, upsets: 0 };
const EXCLUSIVE: Cover = Cover { read: None, exclusive: Some((1, 1)), ..READ };

fn written_under(cover: Cover) -> Blocks {
    let mut blocks = Blocks::default();
    blocks.set_bytes_max(1 << 20);
    blocks.observe(FILE, cover, 0);
    let write = blocks.begin((FILE, 0), 0..100_000, Direction::Write);
    blocks.end(write, &[vec![7; 100_000].into()]);
    blocks
}

#[test]
fn blocks_pass_from_lease_to_lease_only_without_a_gap() {
    let survives = |later: &[Cover], truncate_seq| {
        let mut blocks = written_under(EXCLUSIVE);
        later.iter().for_each(|cover| _ = blocks.observe(FILE, *cover, truncate_seq));
        blocks.read(FILE, 5..70_000).is_some_and(|parts| parts.concat() == [7; 69_995])
    };
    assert!(survives(&[Cover { read: READ.read, ..EXCLUSIVE }, READ], 0));
    assert!(!survives(&[READ], 0) && !survives(&[Cover::default(), EXCLUSIVE], 0));
    assert!(!survives(&[EXCLUSIVE], 1) && !survives(&[Cover { upsets: 1, ..EXCLUSIVE }], 0));
    assert!(!written_under(Cover::default()).has_blocks(FILE));
}

#[test]
fn a_failed_write_takes_only_its_own_bytes_away() {
    let mut blocks = written_under(READ);
    let write = blocks.begin((FILE, 0), 10..20, Direction::Write);
    blocks.end(write, &[]);
    assert_eq!(
        [0..10, 9..11, 19..21, 20..100_000].map(|range| blocks.read(FILE, range).is_some()),
        [true, false, false, true]
    );
    blocks.review(FILE, Cover::default());
    assert_eq!((blocks.shelf.bytes, blocks.files()), (0, Vec::new()));
}

#[test]
fn a_write_that_splits_a_block_keeps_the_limit() {
    let mut blocks = written_under(READ);
    blocks.set_bytes_max(blocks.bytes());
    blocks.begin((FILE, 0), 10..20, Direction::Write);
    assert!(blocks.bytes() <= blocks.bytes_max());
}

proptest! {
    /// Each transfer takes effect at some moment between its beginning and its end.
    #[test]
    fn cached_bytes_are_those_of_the_servers(steps in prop::collection::vec((0..12_u8, 0..40_usize, 1..24_usize, any::<u8>()), 1..200)) {
        let (mut blocks, mut servers, mut cover) = (Blocks::default(), [0_u8; 64], READ);
        let (mut sent, mut executed) = (Vec::new(), Vec::new());
        blocks.set_bytes_max(1000);
        for (kind, start, length, value) in steps {
            let (range, offsets) = (start..start + length, start as u64..(start + length) as u64);
            match kind {
                0..=2 => {
                    let direction = if kind == 0 { Direction::Write } else { Direction::Read };
                    sent.push((blocks.begin((FILE, 0), offsets, direction), range, direction));
                }
                3..=6 if !sent.is_empty() => {
                    let (id, range, direction) = sent.swap_remove(start % sent.len());
                    if direction == Direction::Write {
                        servers[range.clone()].fill(value);
                    }
                    executed.push((id, Bytes::copy_from_slice(&servers[range])));
                }
                7..=10 if !executed.is_empty() => {
                    let (id, bytes) = executed.swap_remove(start % executed.len());
                    blocks.end(id, (kind != 7).then_some(bytes).as_slice());
                }
                11 => {
                    servers[range].fill(value);
                    cover.read = cover.read.map(|lease| lease + 1);
                }
                _ => {}
            }
            prop_assert!(blocks.observe(FILE, cover, 0) && blocks.shelf.bytes <= 1000);
            for (offset, pair) in (0..).zip(servers.windows(2)) {
                prop_assert!(blocks.read(FILE, offset..offset + 2).is_none_or(|parts| parts.concat() == pair));
            }
        }
    }
}
