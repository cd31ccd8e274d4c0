//! The stream of a snapshot. One target gets valid checksums after every mutation, so that the steps behind them are decoded.

use super::targets::Target;
use backup::step::{Attributes, Label, Node, Phase, Position, Step, Transfer, TreePath};
use backup::stream::{Reader, Writer};
use bytes::Bytes;
use protocol::crc32c::crc32c_append;
use protocol::identity::ClusterId;
use protocol::snapshot::{Snapshot, State};
use protocol::{EntryName, InodeId, Timestamp};

/// The signature and the version.
const HEAD_BYTES: usize = 16;

fn sample(base: Option<u64>) -> Vec<u8> {
    let (name, time) = (
        EntryName::new("name").expect("the sample is valid"),
        Timestamp { seconds: 1_700_000_000, nanoseconds: 5 },
    );
    let label =
        |id| Label::new(ClusterId([7; 16]), &Snapshot::new(id, InodeId(2), name.clone(), time, State::Ready));
    let (path, text) = (TreePath(vec![name.clone(), name.clone()]), Bytes::from_static(b"text"));
    let attributes: Attributes =
        postcard::from_bytes(&[1, 2, 0xa4, 3, 2, 0, 4, 0, 1, 1, b'k', 1, b'v']).expect("the sample is valid");
    let mut writer = Writer::begin(Vec::new(), Transfer { from: base.map(label), to: label(4) })
        .expect("the sample is valid");
    for step in [
        Step::Item(Position::new(Phase::Add, 9), path.clone()),
        Step::Expect { size: 300, mtime: time, links: 1 },
        Step::Keep(5),
        Step::Stage(6),
        Step::Remove,
        Step::Make(Node::Symlink(text.clone())),
        Step::Make(Node::Special { format: libc::S_IFCHR, device: 259 }),
        Step::Unstage(6),
        Step::LinkKept(5),
        Step::Link(path),
        Step::Resize(1 << 40),
        Step::Write { offset: 7, bytes: text },
        Step::Hole { offset: 1, length: 2 },
        Step::Attributes(attributes),
    ] {
        writer.step(step).expect("the sample is valid");
    }
    writer.end().expect("the sample is valid")
}

fn decode(bytes: &[u8]) -> bool {
    let mut reader = Reader::new(bytes);
    let Ok(Some(_)) = reader.begin() else { return false };
    loop {
        match reader.step() {
            Ok(Some(Step::Item(_, path) | Step::Link(path))) => {
                let is_plain = |name: &[u8]| {
                    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
                };
                assert!(path.0.iter().all(|name| is_plain(name.as_bytes())), "{path} may leave its target");
            }
            Ok(Some(_)) => {}
            end => return end.is_ok(),
        }
    }
}

fn with_checksums(bytes: &[u8]) -> Vec<u8> {
    let (mut bytes, mut at, mut checksum) = (bytes.to_vec(), HEAD_BYTES, 0);
    while let Some(length) =
        bytes.get(at..).and_then(<[u8]>::first_chunk).map(|length| u32::from_le_bytes(*length) as usize)
        && at + length + 8 <= bytes.len()
    {
        checksum = crc32c_append(checksum, &bytes[at..at + 4 + length]);
        at += length + 8;
        bytes[at - 4..at].copy_from_slice(&checksum.to_le_bytes());
    }
    bytes
}

pub(crate) fn targets() -> [Target; 2] {
    let resealed = Box::new(|bytes: &[u8]| decode(&with_checksums(bytes)));
    [
        Target {
            name: "snapshot stream",
            seeds: [None, Some(3)].map(sample).into(),
            decode: Box::new(decode),
            cost: 10,
            is_checksummed: true,
        },
        Target {
            name: "steps of a stream",
            seeds: [None, Some(3)].map(sample).into(),
            decode: resealed,
            cost: 4,
            is_checksummed: false,
        },
    ]
}

/// Stored streams open in every later release.
#[test]
fn the_first_format_of_streams_stays_as_it_is() {
    let stream = sample(Some(3));
    assert_eq!((stream.len(), &stream[stream.len() - 4..]), (309, &[110, 133, 217, 124][..]));
}
