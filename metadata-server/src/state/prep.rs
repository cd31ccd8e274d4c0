//! Prep: a request becomes a transaction, or an error. Runs on the leader only, against the speculative state.
//!
//! This module has what all features share, and the released methods of [`Prep`] that are functions of a feature.

pub use crate::cluster::map::{PgUpdate, Registration};
pub use crate::tree::check::mend;
pub use crate::tree::files::Prep;

use super::layers::{StoreError, View};
use super::record::SessionKind;
use crate::cluster::placement::{self, OverrideUpdate};
use crate::cluster::{map, pools};
use crate::tree::check::{self, Mended};
use crate::tree::sessions;
use protocol::map::{DataServerInfo, PgChange};
use protocol::meta::{
    ClientInfo, CrushChange, DataServerReport, FsckFile, FsckMend, FullRatios, LossReport, MetaError,
    PoolChange, SalvageReport,
};
use protocol::ticket::TicketSecret;
use protocol::{DataServerId, EntryName, Errno, InodeId, PgId, PoolId, Revision, SessionId};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The pool that new files go to.
pub const DEFAULT_POOL: PoolId = PoolId(1);
/// Name at the root that every mount reserves.
pub const RESERVED_NAME: &[u8] = b".zabfs";

/// Why a request did not become a transaction.
#[derive(Debug, thiserror::Error)]
pub enum PrepError {
    /// The client's answer.
    #[error(transparent)]
    Refused(#[from] MetaError),
    /// The store failed: the server has to leave its role.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<Errno> for PrepError {
    fn from(errno: Errno) -> Self {
        Self::Refused(MetaError::Errno(errno))
    }
}

pub(crate) type Result<T> = std::result::Result<T, PrepError>;

/// Reads and decodes a value.
pub fn load<T: DeserializeOwned>(view: &dyn View, key: &[u8]) -> std::result::Result<Option<T>, StoreError> {
    match view.get(key)? {
        None => Ok(None),
        Some(bytes) => postcard::from_bytes(&bytes)
            .map(Some)
            .map_err(|e| StoreError(format!("the record under key {key:02x?} does not decode: {e}"))),
    }
}

/// A session to open.
pub struct NewSession {
    /// Drawn by the client; the same nonce gives the same session.
    pub nonce: u128,
    /// Milliseconds of silence after which it expires.
    pub timeout_ms: u32,
    /// Name in the certificate.
    pub certificate: String,
    /// Who, for people.
    pub info: ClientInfo,
    /// Mount or data server.
    pub kind: SessionKind,
}

pub(crate) fn refused<T>(why: String) -> Result<T> {
    Err(MetaError::Refused(why).into())
}

impl Prep<'_> {
    /// An administrator says that what a server held is gone for good.
    pub fn declare_lost(&mut self, nonce: u128, server: DataServerId) -> Result<LossReport> {
        map::declare_lost(self, nonce, server, false)
    }

    /// Gives each group whose members were all declared lost another one, by what running servers said last.
    pub fn salvage(
        &mut self,
        nonce: u128,
        or_empty: bool,
        reports: &BTreeMap<DataServerId, DataServerReport>,
    ) -> Result<SalvageReport> {
        map::salvage(self, nonce, or_empty, reports)
    }

    /// When data servers count as full.
    pub fn set_full_ratios(&mut self, ratios: FullRatios) -> Result<()> {
        map::set_full_ratios(self, ratios)
    }

    /// Makes the secret of this cluster's tickets, unless there is one.
    pub fn begin_tickets(&mut self, secret: TicketSecret) -> Result<()> {
        map::begin_tickets(self, secret)
    }

    /// A data server is up.
    pub fn register(&mut self, registration: &Registration<'_>) -> Result<()> {
        map::register(self, registration)
    }

    /// A data server ends its session: because it cannot go on, if it says why.
    pub fn leave(&mut self, server: DataServerId, session: SessionId, why: Option<&str>) -> Result<()> {
        map::leave(self, server, session, why)
    }

    /// Keeps why a server cannot work until it registers again, unless another start of it than the one that `is_meant` has.
    pub fn note_failure(
        &mut self,
        server: DataServerId,
        why: &str,
        is_meant: impl FnOnce(&DataServerInfo) -> bool,
    ) -> Result<()> {
        map::note_failure(self, server, why, is_meant)
    }

    /// Takes a server out of placement or back in.
    pub fn set_in(&mut self, server: DataServerId, in_cluster: bool, automatic: bool) -> Result<()> {
        map::set_in(self, server, in_cluster, automatic)
    }

    /// Forgets a server that no group needs.
    pub fn remove_server(&mut self, server: DataServerId) -> Result<()> {
        map::remove_server(self, server)
    }

    /// Carries out the planner's decisions, except those that came too late.
    pub fn update_groups(&mut self, updates: &[PgUpdate]) -> Result<usize> {
        map::update_groups(self, updates)
    }

    /// Carries out a primary's wish, by compare-and-set.
    pub fn change_group(
        &mut self,
        from: DataServerId,
        pg: PgId,
        version: u64,
        change: &PgChange,
    ) -> Result<()> {
        map::change_group(self, from, pg, version, change)
    }

    /// The map to make another one from.
    pub fn crush_text(&self) -> Result<String> {
        placement::crush_text(self)
    }

    /// Takes an administrator's map, unless `dry_run`.
    pub fn set_crush(&mut self, text: &str, dry_run: bool) -> Result<CrushChange> {
        placement::set_crush(self, text, dry_run)
    }

    /// Says of which kind a server's device is.
    pub fn set_class(&mut self, server: DataServerId, class: Option<&str>) -> Result<()> {
        placement::set_class(self, server, class)
    }

    /// Carries out an administrator's order, once per nonce.
    pub fn balance(&mut self, nonce: u128, updates: &[OverrideUpdate]) -> Result<bool> {
        placement::balance_once(self, nonce, updates)
    }

    /// Drops all overrides.
    pub fn clear_overrides(&mut self) -> Result<()> {
        placement::clear_overrides(self)
    }

    /// Has the leader balance by itself, or not.
    pub fn set_auto_balance(&mut self, auto: bool) {
        placement::set_auto_balance(self, auto)
    }

    /// Carries out what was decided, except what came too late.
    pub fn set_overrides(&mut self, updates: &[OverrideUpdate]) -> Result<usize> {
        placement::set_overrides(self, updates)
    }

    /// Carries out an administrator's wish, once per nonce.
    pub fn change_pool(&mut self, nonce: u128, change: &PoolChange) -> Result<Vec<String>> {
        pools::change_pool(self, nonce, change)
    }

    /// Mends what is wrong with `id`.
    pub fn mend(&mut self, id: InodeId, names: &[(InodeId, EntryName)]) -> Result<Mended> {
        mend::mend(self, id, names)
    }

    /// Mends what objects say otherwise than the namespace, if the file is as it was when they were compared.
    pub fn mend_objects(&mut self, id: InodeId, seen: Option<FsckFile>, mend: &FsckMend) -> Result<()> {
        check::mend_objects(self, id, seen, mend)
    }

    /// Corrects counts that were found wrong at `seen`, once: whoever counted before that repair counts again.
    pub fn mend_counts(
        &mut self,
        seen: Revision,
        inodes: i64,
        pools: &[(PoolId, i64)],
        next_inode: u64,
    ) -> Result<()> {
        check::mend_counts(self, seen, inodes, pools, next_inode)
    }

    /// Opens a session.
    pub fn open_session(&mut self, new: NewSession) -> Result<SessionId> {
        sessions::open_session(self, new)
    }

    /// Ends a session.
    pub fn end_session(&mut self, id: SessionId, fenced: bool) -> Result<()> {
        sessions::end_session(self, id, fenced)
    }

    /// Releases more of what an ended session owned, until nothing is left and [`ENDING`](super::key::ENDING) forgets it.
    pub fn go_on_ending(&mut self, id: SessionId) -> Result<()> {
        sessions::go_on_ending(self, id)
    }

    /// Releases the pins that a session turned out not to need: at least one, and as many as fit into one transaction, so ask again.
    pub fn release_pins(&mut self, id: SessionId, inodes: impl IntoIterator<Item = InodeId>) -> Result<()> {
        sessions::release_pins(self, id, inodes)
    }

    /// The inodes that a session pins.
    pub fn pins(&self, id: SessionId) -> Result<Vec<InodeId>> {
        sessions::pins(self, id, usize::MAX)
    }

    /// The inodes that stored replies opened for a session, by sequence.
    pub fn opened_by_replies(&self, id: SessionId) -> Result<Vec<(u64, InodeId)>> {
        sessions::opened_by_replies(self, id)
    }
}
