//! What a restore does with one inode. Pure.

/// The inode in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Original {
    /// Its creation was dropped, and all of it is saved.
    Unborn,
    Removed,
    Unchanged,
    Changed,
}

/// What has the name that the inode should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occupant {
    Nothing,
    Itself,
    /// A file that the dropped changes remove or replace, and that has not changed since.
    Doomed,
    /// An inode that the restore has yet to move away.
    Leaving,
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Create {
        replaces: bool,
    },
    /// And then update.
    Move {
        replaces: bool,
    },
    /// Its bytes and attributes.
    Update,
    /// No byte is overwritten. It is restored if it has the saved contents, or only lacks the end of an append.
    Compare,
    Refuse(&'static str),
}

pub(super) const CHANGED: &str = "it has changed since";

pub(super) fn step(original: Original, occupant: Occupant) -> Step {
    let replaces = occupant == Occupant::Doomed;
    match (original, occupant) {
        (Original::Removed, _) => Step::Refuse("it is no longer in the cluster"),
        (Original::Unborn, Occupant::Nothing | Occupant::Doomed) => Step::Create { replaces },
        (Original::Unchanged, Occupant::Nothing | Occupant::Doomed) => Step::Move { replaces },
        (Original::Unchanged, Occupant::Itself) => Step::Update,
        (Original::Changed, Occupant::Itself) | (Original::Unborn, Occupant::Other) => Step::Compare,
        (Original::Changed, _) => Step::Refuse(CHANGED),
        (Original::Unborn | Original::Unchanged, _) => Step::Refuse("another file has its name"),
    }
}

#[cfg(test)]
mod tests {
    use super::Occupant::{Doomed, Itself, Leaving, Nothing, Other};
    use super::Original::{Changed, Removed, Unborn, Unchanged};
    use super::*;

    #[test]
    fn nothing_is_touched_that_has_changed_or_was_to_stay() {
        for original in [Unborn, Removed, Unchanged, Changed] {
            for occupant in [Nothing, Itself, Doomed, Leaving, Other] {
                let is_harmless = matches!(step(original, occupant), Step::Compare | Step::Refuse(_));
                let is_protected =
                    [Changed, Removed].contains(&original) || [Leaving, Other].contains(&occupant);
                assert!(is_harmless || !is_protected, "{original:?} beside {occupant:?}");
            }
        }
        assert_eq!(
            [Nothing, Doomed].map(|occupant| step(Unborn, occupant)),
            [false, true].map(|replaces| Step::Create { replaces })
        );
    }
}
