//! Translates between the names that a mount shows in `.zabfs` and those that the cluster knows. Pure.

use protocol::coordination::private::PrivateNames;
use protocol::coordination::{Kind, Read, Subject};
use protocol::{EntryName, Errno};

/// The private names of one directory, or else the names of the whole cluster.
#[derive(Clone, Copy, Default)]
pub(crate) struct ShownNames(pub(crate) Option<PrivateNames>);

impl ShownNames {
    /// The cluster's name for one in `.zabfs`. A mount with the names of the whole cluster reaches no private one.
    pub(crate) fn qualify(self, shown: &[u8]) -> Result<EntryName, Errno> {
        match self.0 {
            Some(own) => Ok(own.qualify(shown)?),
            None => Some(EntryName::new(shown)?).filter(|name| self.show(name).is_some()).ok_or(Errno::EPERM),
        }
    }

    /// The name in `.zabfs` for one of the cluster; `None` if this mount does not show it.
    pub(crate) fn show(self, name: &EntryName) -> Option<&[u8]> {
        match (self.0, PrivateNames::split(name)) {
            (None, None) => Some(name.as_bytes()),
            (Some(own), Some((names, shown))) if names == own && EntryName::new(shown).is_ok() => Some(shown),
            _ => None,
        }
    }

    /// The subject that has the owner and mode of a kind's directory in `.zabfs`.
    pub(crate) fn parent(self, kind: Kind) -> Subject {
        self.0.map_or((kind, None), |own| own.parent(kind))
    }

    pub(super) fn read_names(self, kind: Kind) -> Read {
        self.0.map_or(Read::Names(kind), |own| Read::PrivateNames(own.directory(), kind))
    }

    pub(super) fn read_permissions(self) -> Read {
        self.0.map_or(Read::Permissions, |own| Read::PrivatePermissions(own.directory()))
    }
}
