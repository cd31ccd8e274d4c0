//! The crate's integration tests, as one program.

mod architecture;
mod encodings;
mod input;
mod manual;
#[path = "../released/32d40bd1/program.rs"]
mod released_program;
mod simulation;
