//! Procedures that change only the cluster. All their progress can be observed there, so they need no journal. Pure.
//!
//! | module | what |
//! |---|---|
//! | `drain` | emptying a data server |
//! | `removal`, `capacity`, `stripes` | whether the cluster can do without some servers, and taking them out |
//! | `retirement` | the same for a whole machine, with its certificates |
//! | `membership` | changes of the metadata servers |
//! | `maintenance`, `shutdown` | planned stops of a host, and of all |

pub(crate) mod capacity;
pub(crate) mod drain;
pub(crate) mod maintenance;
pub(crate) mod membership;
pub(crate) mod removal;
pub(crate) mod retirement;
pub(crate) mod shutdown;
pub(crate) mod stripes;
