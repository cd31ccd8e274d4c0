//! The next step for a claim or a PersistentVolume. Pure: it follows from the objects alone, so a crash loses nothing.
//!
//! A directory always has an object with the driver's finalizer, or one that says `Retain`: first its claim, then its
//! PersistentVolume.

/// The PersistentVolume that a claim names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Binding {
    #[default]
    None,
    /// The one that is named after the claim's UID.
    Own,
    Other,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Claim {
    /// Kubernetes has asked this driver for a volume.
    pub(super) wants_volume: bool,
    pub(super) binding: Binding,
    /// The PersistentVolume that is named after its UID exists.
    pub(super) has_volume: bool,
    pub(super) has_finalizer: bool,
    pub(super) is_deleting: bool,
    /// It is bound to a volume of this driver, and asks for more than it was granted.
    pub(super) wants_more: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimStep {
    AddFinalizer,
    /// Makes the directory, and then the PersistentVolume.
    Provision,
    /// Removes the directory unless it has files, and then the finalizer.
    Abandon,
    RemoveFinalizer,
    /// Raises the quota, and then the capacities of both objects.
    Grow,
}

impl Claim {
    pub(super) fn next_step(self) -> Option<ClaimStep> {
        let is_waiting =
            self.wants_volume && self.binding == Binding::None && !self.is_deleting && !self.has_volume;
        match self.has_finalizer {
            true if self.has_volume || self.binding == Binding::Own => Some(ClaimStep::RemoveFinalizer),
            true if is_waiting => Some(ClaimStep::Provision),
            true => Some(ClaimStep::Abandon),
            false if is_waiting => Some(ClaimStep::AddFinalizer),
            false => (self.wants_more && !self.is_deleting).then_some(ClaimStep::Grow),
        }
    }
}

/// A PersistentVolume of this driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Volume {
    /// The driver has provisioned it, and its reclaim policy is `Delete`.
    pub(super) is_disposable: bool,
    /// It names a claim.
    pub(super) is_claimed: bool,
    /// That claim is gone.
    pub(super) is_released: bool,
    pub(super) has_finalizer: bool,
    pub(super) is_deleting: bool,
    /// It is for many nodes, and its first access mode is for one.
    pub(super) looks_exclusive: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VolumeStep {
    /// Puts a mode for many nodes first.
    ReorderModes,
    AddFinalizer,
    RemoveFinalizer,
    /// Deletes the object if it has not changed. So a switch to `Retain` either wins or is seen to be late.
    Condemn,
    /// Retires the directory, and then removes the finalizer.
    Retire,
}

impl Volume {
    pub(super) fn next_step(self) -> Option<VolumeStep> {
        // An administrator who has cleared the claim's name wanted to use the data again.
        let stays = !self.is_disposable || (self.is_deleting && !self.is_claimed);
        let is_unused = self.is_claimed && self.is_released;
        match (self.has_finalizer, self.is_deleting) {
            _ if self.looks_exclusive && !self.is_released => Some(VolumeStep::ReorderModes),
            (has_finalizer, _) if stays => has_finalizer.then_some(VolumeStep::RemoveFinalizer),
            (false, false) => Some(VolumeStep::AddFinalizer),
            (false, true) => None,
            (true, false) => is_unused.then_some(VolumeStep::Condemn),
            (true, true) => is_unused.then_some(VolumeStep::Retire),
        }
    }
}
