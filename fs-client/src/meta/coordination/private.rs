//! Translates between the names that a mount shows in `.zabfs` and those that the cluster knows.

use crate::meta::{MetaClient, MetaFailure};
use protocol::coordination::private::PrivateNames;
use protocol::coordination::{Kind, Subject};
use protocol::{EntryName, Errno, InodeId, version};

impl MetaClient {
    /// Shows the private names of `directory` from now on. It must precede every use of a name.
    pub(crate) async fn use_private_names(&self, directory: InodeId) -> Result<(), MetaFailure> {
        assert!(!self.knows_permissions(), "no name was used yet");
        if self.leader_version().await < version::VOLUMES {
            return Err(MetaFailure::Refused(
                "the metadata leader runs a release without private names".into(),
            ));
        }
        self.listeners.private.set(Some(PrivateNames::of(directory)));
        self.refresh_permissions().await
    }

    pub(crate) fn private_names(&self) -> Option<PrivateNames> {
        self.listeners.private.get()
    }

    /// The cluster's name for one in `.zabfs`. A mount with the names of the whole cluster reaches no private one.
    pub(crate) fn qualified_name(&self, shown: &[u8]) -> Result<EntryName, Errno> {
        match self.private_names() {
            Some(own) => Ok(own.qualify(shown)?),
            None => Some(EntryName::new(shown)?)
                .filter(|name| self.shown_name(name).is_some())
                .ok_or(Errno::EPERM),
        }
    }

    /// The name in `.zabfs` for one of the cluster; `None` if this mount does not show it.
    pub(crate) fn shown_name<'a>(&self, name: &'a EntryName) -> Option<&'a [u8]> {
        match (self.private_names(), PrivateNames::split(name)) {
            (None, None) => Some(name.as_bytes()),
            (Some(own), Some((names, shown))) if names == own && EntryName::new(shown).is_ok() => Some(shown),
            _ => None,
        }
    }

    /// The subject that has the owner and mode of a kind's directory in `.zabfs`.
    pub(crate) fn parent_subject(&self, kind: Kind) -> Subject {
        self.private_names().map_or((kind, None), |own| own.parent(kind))
    }
}
