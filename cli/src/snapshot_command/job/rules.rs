//! The names of jobs, and the directory that each belongs to. Pure.

use anyhow::{Result, bail};
use protocol::crc32c::crc32c;
use protocol::text::escape;
use std::fmt;
use std::str::FromStr;

const NAME_BYTES_MAX: usize = 64;

/// A job's name. It is safe as a part of a path, of a snapshot's name and of a systemd unit's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Name(String);

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_valid = text.len() <= NAME_BYTES_MAX
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.chars().all(|next| next.is_ascii_alphanumeric() || "._-".contains(next));
        is_valid.then(|| Self(text.to_owned())).ok_or(format!(
            "a job's name has 1 to {NAME_BYTES_MAX} ASCII letters, digits, '.', '_' and '-', and begins with a letter or digit"
        ))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

impl Name {
    /// A run deletes the snapshots whose names begin with this. The checksum sets them apart from those of users and other jobs.
    pub(super) fn snapshot_prefix(&self) -> String {
        format!("job-{:08x}-{self}-", crc32c(self.0.as_bytes()))
    }
}

/// Refuses a job that has another directory: the successes of one would hide the failures of the other.
pub(super) fn check_directory(name: &Name, recorded: Option<&[u8]>, given: &[u8]) -> Result<()> {
    match recorded {
        Some(recorded) if recorded != given => bail!(
            "job {name} belongs to {}: choose another name for {}, or run 'zabfs snapshot mirrors --forget job:{name}'",
            escape(recorded),
            escape(given)
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[test]
    fn a_name_is_one_plain_word() {
        for wrong in ["", ".", "..", "-x", "a/b", "a b", "a\n", "a@1", "é", &"x".repeat(65)] {
            assert!(wrong.parse::<Name>().is_err(), "{wrong}");
        }
        let longest = name(&"x".repeat(64)).snapshot_prefix() + "2026-03-01T14-00-00.000";
        assert!(longest.len() <= protocol::snapshot::NAME_BYTES_MAX);
    }

    #[test]
    fn a_job_does_not_take_the_snapshots_of_a_longer_name_for_its_own() {
        assert!(!name("home-2.b_c").snapshot_prefix().starts_with(&name("home").snapshot_prefix()));
    }

    #[test]
    fn a_job_keeps_its_directory() {
        let check = |recorded| check_directory(&name("j"), recorded, b"/a");
        assert!(check(None).is_ok() && check(Some(b"/a")).is_ok());
        assert!(check(Some(b"/b\n")).unwrap_err().to_string().contains(r"belongs to /b\n:"));
    }
}
