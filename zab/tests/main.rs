//! The crate's integration tests, as one program.

mod interaction;
mod model;
mod paper;
mod sim;
mod simulation;

/// Whether `scripts/test --long` or `--full` asks for more than CI's sizes.
fn is_long() -> bool {
    std::env::var("ZABFS_TEST_SIZE").is_ok_and(|size| size != "ci")
}
