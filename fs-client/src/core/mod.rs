//! The client's lease decisions as state machines without I/O, clock or tasks (`docs/internals/LEASES.md`). Times are of
//! CLOCK_BOOTTIME.
//!
//! | module | job | driver |
//! |---|---|---|
//! | [`cache`] | read leases, and what is cached under them here and in the kernel | `meta::caching` |
//! | [`behind`] | write-behind leases, and the changes that are deferred under them | `meta::behind` |
//! | [`blocks`] | bytes of chunked files, under any lease that keeps other writers away | `engine::contents::cached` |
//! | [`detours`] | lookups that were refused, and will be repeated | `fs::kernel::names` |
//! | [`padding`] | when the kernel may have a larger size without showing zeros | `fs::kernel::pages` |
//! | [`prefetch`] | when to fetch a directory's other entries | `meta::fetching` |
//! | [`removers`] | which removals belong together, for the trash | `fs`, `client` |
//! | [`unleased`] | names that the kernel may use although no lease covers them | `fs::kernel::names` |
//! | [`write_buffers`] | writes that have returned and are not sent | `engine::files::buffering` |
//! | [`gap`] | what a handle may write after a late error | `engine::files::gaps` |
//! | [`write_calls`] | whether a truncation is the kernel's, after a failed write | `fs::kernel::failed_writes` |
//! | [`write_lease`] | one file's write lease, and the commits deferred under it | `engine::files::leasing` |

pub(crate) mod behind;
pub(crate) mod blocks;
pub(crate) mod cache;
pub(crate) mod detours;
pub(crate) mod gap;
pub(crate) mod padding;
pub(crate) mod permissions;
pub(crate) mod prefetch;
pub(crate) mod removers;
pub(crate) mod unleased;
pub(crate) mod write_buffers;
pub(crate) mod write_calls;
pub(crate) mod write_lease;
