//! The replicated namespace against an independent model of what POSIX and the protocol promise.
//!
//! [`crate::namespace::world`] drives two replicas as the quorum would: proposals wait, commit in order, get lost with
//! the leader's role; checkpoints freeze and thaw; a replica restarts from its last one. After every step the
//! tables must be consistent ([`crate::namespace::invariants`]) and equal to the model ([`crate::namespace::model`]), and the
//! bytes behind every view must be those that were written ([`crate::namespace::objects`] plays the data servers).

use crate::namespace::driver::{DATA_STEPS, Step, play};
use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn the_namespace_behaves_like_its_model(steps in prop::collection::vec(any_step(), 1..90)) {
        play(&steps);
    }

    /// Few files and many changes of each.
    #[test]
    fn no_byte_that_was_cut_comes_back(steps in prop::collection::vec(data_step(), 1..90)) {
        let files = [[0, 0, 0, 0, 0, 0], [0, 1, 0, 1, 0, 0]].map(|with| Step { what: 0, with });
        play(&[&files[..], &steps].concat());
    }
}

#[test]
fn a_failed_extension_leaves_nothing_although_the_leader_changes() {
    let steps = [
        (0, [0, 0, 3, 0, 0, 0]),
        (0, [0; 6]),
        (144, [0, 0, 0, 0, 0, 1]),
        (144, [0, 0, 0, 0, 0, 12]),
        (78, [7, 0, 0, 0, 0, 0]),
        (170, [4, 0, 0, 0, 0, 0]),
        (208, [65, 0, 0, 0, 48, 123]),
        (249, [7, 0, 0, 0, 0, 71]),
        (129, [25, 0, 49, 0, 0, 0]),
        (169, [5, 0, 0, 0, 0, 0]),
        (73, [0; 6]),
        (167, [0, 0, 0, 0, 0, 51]),
        (0, [0; 6]),
    ];
    play(&steps.map(|(what, with)| Step { what, with }));
}

/// More with `scripts/test --long`, and for `scripts/mutants`.
fn cases() -> u32 {
    if std::env::var("ZABFS_TEST_SIZE").is_ok_and(|size| size != "ci") { 64 } else { 24 }
}

fn any_step() -> impl Strategy<Value = Step> {
    (0u8..=255, any::<[u8; 6]>()).prop_map(|(what, with)| Step { what, with })
}

fn data_step() -> impl Strategy<Value = Step> {
    (prop::sample::select(&DATA_STEPS[..]), any::<[u8; 6]>()).prop_map(|(what, with)| Step { what, with })
}
