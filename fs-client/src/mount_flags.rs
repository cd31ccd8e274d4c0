//! The generic mount options that the kernel implements, as flags of mount(2). Pure.

use libc::{
    MS_LAZYTIME, MS_NOATIME, MS_NODEV, MS_NODIRATIME, MS_NOEXEC, MS_NOSUID, MS_NOSYMFOLLOW, MS_RDONLY,
    MS_RELATIME, MS_STRICTATIME, MS_SYNCHRONOUS, c_ulong,
};

/// Each flag with the option that sets it and the option that clears it.
const FLAGS: [(c_ulong, &str, &str); 11] = [
    (MS_RDONLY, "ro", "rw"),
    (MS_NOSUID, "nosuid", "suid"),
    (MS_NODEV, "nodev", "dev"),
    (MS_NOEXEC, "noexec", "exec"),
    (MS_SYNCHRONOUS, "sync", "async"),
    (MS_LAZYTIME, "lazytime", "nolazytime"),
    (MS_NOSYMFOLLOW, "nosymfollow", "symfollow"),
    (MS_NODIRATIME, "nodiratime", "diratime"),
    (MS_NOATIME, "noatime", "atime"),
    (MS_RELATIME, "relatime", "norelatime"),
    (MS_STRICTATIME, "strictatime", "nostrictatime"),
];

/// Mutually exclusive flags.
const ATIME_MODES: c_ulong = MS_NOATIME | MS_RELATIME | MS_STRICTATIME;
/// The flags that [`MountOptions`](crate::fuse::MountOptions) has fields for.
const IN_MOUNT_OPTIONS: c_ulong = MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC;

/// Flags to set and to clear; the others keep their value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlagChanges {
    set: c_ulong,
    clear: c_ulong,
}

impl FlagChanges {
    /// Records an option; later ones win. `false` if it names no flag.
    pub(crate) fn apply(&mut self, option: &str) -> bool {
        let Some((flag, on)) = flag_of(option) else { return false };
        let affected = if on && flag & ATIME_MODES != 0 { ATIME_MODES } else { flag };
        self.clear |= affected;
        self.set = (self.set & !affected) | if on { flag } else { 0 };
        true
    }

    /// Whether [`MountOptions`](crate::fuse::MountOptions) has a field for this option.
    pub(crate) fn is_in_mount_options(option: &str) -> bool {
        flag_of(option).is_some_and(|(flag, _)| flag & IN_MOUNT_OPTIONS != 0)
    }

    /// The options that set its flags, without `relatime`: that is the default, and older helpers refuse the word.
    pub(crate) fn options(self) -> Vec<&'static str> {
        FLAGS.iter().filter(|(flag, ..)| self.set & !MS_RELATIME & flag != 0).map(|(_, on, _)| *on).collect()
    }

    /// Whether `relatime` was asked for. The kernel lists it by default, but leaves access times to the mount.
    pub(crate) fn has_relatime(self) -> bool {
        self.set & MS_RELATIME != 0
    }

    /// The flags of a mount after these changes, given the options that the kernel lists for it.
    pub(crate) fn applied_to(self, current: &[String]) -> c_ulong {
        let listed = current.iter().filter_map(|option| flag_of(option)).filter(|(_, on)| *on);
        let or_mode = |flags: c_ulong, mode| if flags & ATIME_MODES == 0 { flags | mode } else { flags };
        // The kernel lists no option for strictatime, and its default is relatime.
        let before = or_mode(listed.fold(0, |flags, (flag, _)| flags | flag), MS_STRICTATIME);
        or_mode((before & !self.clear) | self.set, MS_RELATIME)
    }
}

/// The flag that an option names, and whether the option sets it.
fn flag_of(option: &str) -> Option<(c_ulong, bool)> {
    let (flag, on, _) = FLAGS.iter().find(|(_, on, off)| option == *on || option == *off)?;
    Some((*flag, option == *on))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(current: &str, options: &str) -> c_ulong {
        let mut changes = FlagChanges::default();
        assert!(options.split(',').all(|option| changes.apply(option)), "{options}");
        changes.applied_to(&current.split(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn flags_that_are_not_named_keep_their_value() {
        assert_eq!(
            after("rw,nosuid,noatime,rw,sync", "ro"),
            MS_RDONLY | MS_NOSUID | MS_NOATIME | MS_SYNCHRONOUS
        );
        assert_eq!(after("ro,relatime,rw", "nodev"), MS_RDONLY | MS_NODEV | MS_RELATIME);
        assert_eq!(after("rw", "rw"), MS_STRICTATIME);
    }

    #[test]
    fn later_options_win() {
        assert_eq!(after("ro,relatime,sync", "ro,rw,async,nolazytime,lazytime"), MS_LAZYTIME | MS_RELATIME);
        assert_eq!(after("rw,relatime", "strictatime,noatime"), MS_NOATIME);
        assert_eq!(after("rw,noatime", "atime"), MS_RELATIME);
    }
}
