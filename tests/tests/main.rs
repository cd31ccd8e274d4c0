//! The crate's integration tests, as one program.

mod architecture;
mod encodings;
mod input;
mod simulation;
