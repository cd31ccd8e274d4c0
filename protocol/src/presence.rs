//! What a mount tells the leader about itself.
//!
//! The session of a mount that has announced itself does not expire at its timeout. It becomes *stale*: it loses its read
//! leases, and keeps everything else until another session needs some of that, or for the time of the setting
//! [`STALE_TIMEOUT`](crate::settings::STALE_TIMEOUT). A session with a named lock, a claim or an ephemeral znode still
//! expires on time.

use serde::{Deserialize, Serialize};

/// Longest [`Stop::saved_in`], in bytes.
pub const PLACE_BYTES_MAX: usize = 4096;

/// The state of a mount. It is sent on every attachment, and when it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Presence {
    /// Set while the mount refuses changes.
    pub stop: Option<Stop>,
}

impl Presence {
    /// The state of a mount that is stopped, or not.
    pub fn new(stop: Option<Stop>) -> Self {
        Self { stop }
    }
}

/// Whether the CSI driver has made this mountpoint, for a node or for a pod.
#[must_use]
pub fn is_kubelets(mountpoint: &str) -> bool {
    let names: Vec<_> = mountpoint.rsplit('/').take(5).collect();
    matches!(
        names[..],
        ["mount", _, "volumes", _, "plugins"] | ["mount", _, "kubernetes.io~csi", "volumes", _]
    )
}

/// A mount has dropped deferred work, and refuses changes until `zabfs resume`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    /// The directory on the mount's host that has what is left of the work; `None` while that is not saved.
    pub saved_in: Option<String>,
}

impl Stop {
    /// A stop with this field.
    pub fn new(saved_in: Option<String>) -> Self {
        Self { saved_in }
    }

    /// What happened to the mount on `mountpoint` and what to do, to follow "the mount has ".
    pub fn describe(&self, mountpoint: &str) -> String {
        let saved = match &self.saved_in {
            Some(place) => format!("what is left of it is in {} on its host", crate::text::escape(place)),
            None => "what is left of it is not saved yet, see its log".to_owned(),
        };
        format!("lost deferred work and refuses changes until {}; {saved}", Self::remedy(mountpoint))
    }

    /// What ends the stop of the client with this mountpoint, to follow "until ". A library client's is no path.
    pub fn remedy(mountpoint: &str) -> String {
        match mountpoint.starts_with('(') {
            true => "its program resumes it or starts again".to_owned(),
            false if is_kubelets(mountpoint) => "the volume's pods on its node are deleted".to_owned(),
            false => format!("'zabfs resume {}'", crate::text::escape_word(mountpoint)),
        }
    }
}
