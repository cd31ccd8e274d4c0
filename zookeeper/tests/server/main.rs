//! A [`zookeeper::Server`] as clients and the leader see it.

// Lets the helpers use `unwrap`, as tests may.
#![cfg(test)]

mod auth;
mod fixture;
mod frames;
mod leaders;
mod limits;
mod listings;
mod ordering;
mod sessions;
mod watches;
