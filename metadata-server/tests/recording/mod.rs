//! Seeded runs of one leader with every kind of request, compared with the digests of a recording.
//!
//! A digest covers each reply, push and proposed transaction, in order. So a change of structure has to leave `digests.txt` as
//! it is. After a new request or an intended change of behaviour, run this test with `ZABFS_RECORD=DIR`. That rewrites the
//! digests, and leaves the full traces in `DIR` for `diff`.

mod dice;
mod leader;
mod peers;

use protocol::crc32c::crc32c;
use std::collections::BTreeSet;
use std::path::Path;

const SEEDS: u64 = 12;
const STEPS: usize = 2_000;

#[test]
fn a_leader_replies_and_proposes_as_recorded() {
    let traces = std::env::var_os("ZABFS_RECORD");
    let (mut digests, mut served) = (String::new(), BTreeSet::new());
    for seed in 0..SEEDS {
        let leader = peers::run(seed, STEPS);
        digests +=
            &format!("{seed} {} {:08x}\n", leader.trace.lines().count(), crc32c(leader.trace.as_bytes()));
        if let Some(directory) = &traces {
            std::fs::write(Path::new(directory).join(seed.to_string()), &leader.trace)
                .expect("the directory exists");
        }
        served.extend(leader.served);
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recording/digests.txt");
    if traces.is_some() {
        std::fs::write(&file, &digests).expect("the sources are writable");
    }
    for kind in peers::FREQUENT {
        assert!(served.iter().any(|served| served.starts_with(kind)), "no {kind} has succeeded");
    }
    assert_eq!(digests, std::fs::read_to_string(file).expect("it is recorded"), "see the module");
}
