//! Cluster settings: named values that the metadata servers replicate and administrators change.
//!
//! A new setting is one more row of [`SETTINGS`]. Values travel and are stored as text, in canonical form.

use crate::text::escape;
use crate::{units, version};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The cache mode of mounts that do not choose one.
pub const CACHE: &str = "cache";
/// Whether mounts that do not choose have `-o write_through=always`.
pub const WRITE_THROUGH: &str = "write_through";

/// Whether the default pool gets more placement groups as data servers are added.
pub const PG_AUTOSCALE: &str = "pg_autoscale";

/// For how long removed and replaced files stay in the [trash](crate::trash).
pub const TRASH: &str = "trash";
/// The size beyond which the oldest entries leave the trash.
pub const TRASH_LIMIT: &str = "trash_limit";
/// For how long a [stale](crate::presence) session is kept.
pub const STALE_TIMEOUT: &str = "stale_timeout";
/// Whether mounts have the type `fuseblk`, to which kernels forward `sync` and `umount`.
pub const FUSEBLK: &str = "fuseblk";

/// For how long the metadata servers wait for a silent leader.
pub const ELECTION_TIMEOUT: &str = "election_timeout";
/// For how long a mount may keep a recalled lease without making progress.
pub const RECALL_TIMEOUT: &str = "recall_timeout";

/// The largest request of a ZooKeeper client, as ZooKeeper's `jute.maxbuffer`.
pub const ZOOKEEPER_MAX_BUFFER: &str = "zookeeper_max_buffer";

/// Where joined machines keep their scheduled backups of the metadata.
pub const BACKUP_DIR: &str = "metadata_backup_dir";
/// How often each joined machine with a metadata server makes one.
pub const BACKUP_INTERVAL: &str = "metadata_backup_interval";
/// How many each keeps.
pub const BACKUP_KEEP: &str = "metadata_backup_keep";
/// The public keys to which backups of the metadata are encrypted.
pub const BACKUP_RECIPIENT: &str = "metadata_backup_recipient";
/// The first port on which the servers of a joined machine offer metrics.
pub const METRICS_PORT: &str = "metrics_port";
/// The port on which the metadata server of a joined machine serves ZooKeeper clients.
pub const ZOOKEEPER_PORT: &str = "zookeeper_port";

/// The share of a disk's time that recovery gets beside busy clients.
pub const RECOVERY_SHARE: &str = "recovery_share";
/// The same for scrubs.
pub const SCRUB_SHARE: &str = "scrub_share";
/// The share of a disk's time that erasure coding and compression get beside busy clients.
pub const CONVERSION_SHARE: &str = "conversion_share";

/// The longest value of [`TRASH`].
const TRASH_MAX: Duration = Duration::from_secs(3650 * 86_400);

/// The settings that a new cluster stores, and that a reset stores again. [`Setting::default`] is what their absence means.
pub const INITIAL: [(&str, &str); 4] =
    [(CACHE, "full"), (FUSEBLK, "on"), (BACKUP_INTERVAL, "1h"), (PG_AUTOSCALE, "on")];

/// Every setting, by name.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: CACHE,
        default: "strict",
        accepted: "strict or full",
        description: "cache mode of new mounts without '-o cache'",
        since: version::OLDEST,
        parse: |text| one_of(&["strict", "full"], text),
    },
    Setting {
        name: CONVERSION_SHARE,
        default: "5%",
        accepted: "a percentage from 1% to 100%",
        description: "the share of a disk's time that erasure coding and compression get beside busy clients",
        since: version::OLDEST,
        parse: |text| percent(text).map(|share| format!("{share}%")),
    },
    Setting {
        name: ELECTION_TIMEOUT,
        default: "400ms",
        accepted: "a duration with a unit from 400ms to 10s",
        description: "how long metadata servers wait for a silent leader",
        since: version::OLDEST,
        parse: |text| canonical_timeout(text, 400..=10_000),
    },
    Setting {
        name: FUSEBLK,
        default: "off",
        accepted: "on or off",
        description: "whether new mounts have the type fuseblk, so that sync and umount wait for them",
        since: version::OLDEST,
        parse: canonical_switch,
    },
    Setting {
        name: BACKUP_DIR,
        default: "state",
        accepted: "state (beside the metadata server's directory), or an absolute path",
        description: "where machines keep scheduled backups of the metadata",
        since: version::OLDEST,
        parse: |text| {
            let is_path = text.starts_with('/') && !text.contains(char::is_control);
            one_of(&["state"], text).or_else(|| is_path.then(|| text.to_owned()))
        },
    },
    Setting {
        name: BACKUP_INTERVAL,
        default: "off",
        accepted: "off, or a duration with a unit from 1s to 3650d, such as 1h",
        description: "how often each machine with a metadata server backs the metadata up",
        since: version::OLDEST,
        parse: |text| {
            canonical_retention(text).filter(|value| value == "off" || text.parse::<f64>().is_err())
        },
    },
    Setting {
        name: BACKUP_KEEP,
        default: "24",
        accepted: "a number from 1 to 1000",
        description: "how many scheduled backups each machine keeps",
        since: version::OLDEST,
        parse: |text| canonical_number(text, 1..=1000),
    },
    Setting {
        name: BACKUP_RECIPIENT,
        default: "off",
        accepted: "off, or up to 4 public keys from age-keygen, separated by commas; age1pq1 keys do not mix with others",
        description: "the public keys to which backups of the metadata are encrypted",
        since: version::OLDEST,
        parse: |text| one_of(&["off"], text).or_else(|| canonical_recipients(text)),
    },
    Setting {
        name: METRICS_PORT,
        default: "off",
        accepted: "off, or a port up to 65000, such as 9701",
        description: "where a machine's metadata server offers metrics; its data servers take the next ports",
        since: version::OLDEST,
        parse: |text| {
            one_of(&["off"], text).or_else(|| canonical_number(text.trim_start_matches(':'), 1..=65_000))
        },
    },
    Setting {
        name: PG_AUTOSCALE,
        default: "off",
        accepted: "on or off",
        description: "whether the default pool's pg_num follows the number of data servers",
        since: version::OLDEST,
        parse: canonical_switch,
    },
    Setting {
        name: RECALL_TIMEOUT,
        default: "20s",
        accepted: "off, or a duration with a unit from 2s to 1h",
        description: "how long a mount that makes no progress may block others before it is evicted",
        since: version::OLDEST,
        parse: |text| one_of(&["off"], text).or_else(|| canonical_timeout(text, 2_000..=3_600_000)),
    },
    Setting {
        name: RECOVERY_SHARE,
        default: "15%",
        accepted: "a percentage from 1% to 100%",
        description: "the share of a disk's time that recovery gets beside busy clients",
        since: version::OLDEST,
        parse: |text| percent(text).map(|share| format!("{share}%")),
    },
    Setting {
        name: SCRUB_SHARE,
        default: "10%",
        accepted: "a percentage from 1% to 100%",
        description: "the share of a disk's time that scrubs get beside busy clients",
        since: version::OLDEST,
        parse: |text| percent(text).map(|share| format!("{share}%")),
    },
    Setting {
        name: STALE_TIMEOUT,
        default: "1d",
        accepted: "off, or a duration with a unit from 1s to 3650d, such as 30m or 1d",
        description: "how long a silent mount keeps what no other client needs",
        since: version::OLDEST,
        // A bare number would count days here and seconds in the option session_timeout.
        parse: |text| {
            canonical_retention(text).filter(|value| value == "off" || text.parse::<f64>().is_err())
        },
    },
    Setting {
        name: TRASH,
        default: "off",
        accepted: "off, or a duration from 1s to 3650d, such as 12h or 7d",
        description: "how long deleted and replaced files can be restored",
        since: version::OLDEST,
        parse: canonical_retention,
    },
    Setting {
        name: TRASH_LIMIT,
        default: "off",
        accepted: "off, or a size with a unit from 1K on, such as 500M or 2T",
        description: "the size beyond which the oldest entries leave the trash early",
        since: version::OLDEST,
        parse: canonical_limit,
    },
    Setting {
        name: WRITE_THROUGH,
        default: "off",
        accepted: "off or always",
        description: "whether descriptors for reading and writing use the page cache on new mounts",
        since: version::OLDEST,
        parse: |text| one_of(&["off", "always"], text),
    },
    Setting {
        name: ZOOKEEPER_MAX_BUFFER,
        default: "1M",
        accepted: "a size from 1M to 4M, such as 2M or 4000000",
        description: "the size that requests of ZooKeeper clients, and so znodes, stay below",
        since: version::OLDEST,
        parse: canonical_buffer,
    },
    Setting {
        name: ZOOKEEPER_PORT,
        default: "off",
        accepted: "off, or a port such as 2181",
        description: "where a machine's metadata server serves ZooKeeper clients",
        since: version::OLDEST,
        parse: |text| {
            one_of(&["off"], text).or_else(|| canonical_number(text.trim_start_matches(':'), 1..=65_535))
        },
    },
];

/// The definition of a setting.
#[derive(Debug)]
pub struct Setting {
    /// Lower case, with `_` between words.
    pub name: &'static str,
    /// Its value while none is stored. That never changes, so that existing clusters and restored backups do not.
    pub default: &'static str,
    /// The values that it takes, for people.
    pub accepted: &'static str,
    /// What it controls.
    pub description: &'static str,
    /// The protocol version that a cluster needs for it.
    pub since: u16,
    /// The canonical form of an acceptable value.
    parse: fn(&str) -> Option<String>,
}

/// A name or value that is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// No setting has this name.
    #[error("there is no setting '{}'; the settings are: {}", escape(.0), names())]
    Unknown(String),
    /// The setting does not take this value.
    #[error("the setting '{name}' takes {accepted}, not '{}'", escape(given))]
    Value {
        /// The setting.
        name: &'static str,
        /// What it takes.
        accepted: &'static str,
        /// The value.
        given: String,
    },
}

impl Setting {
    /// Finds a setting. Case and surrounding whitespace do not matter, and `-` stands for `_`.
    ///
    /// # Errors
    /// There is none of this name.
    pub fn named(name: &str) -> Result<&'static Self, SettingError> {
        let wanted = name.trim().replace('-', "_");
        let found = SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(&wanted));
        found.ok_or_else(|| SettingError::Unknown(name.to_owned()))
    }

    /// Its value in [`INITIAL`].
    pub fn initial(&self) -> Option<&'static str> {
        INITIAL.iter().find(|(name, _)| *name == self.name).map(|(_, value)| *value)
    }

    /// The form in which a value is stored and shown.
    ///
    /// # Errors
    /// The setting does not take it.
    pub fn canonical(&self, value: &str) -> Result<String, SettingError> {
        (self.parse)(value.trim_start_matches('\u{feff}').trim()).ok_or_else(|| SettingError::Value {
            name: self.name,
            accepted: self.accepted,
            // Messages are logged.
            given: if value.contains("AGE-SECRET-KEY-") { "AGE-SECRET-KEY-…" } else { value }.to_owned(),
        })
    }
}

/// The values that administrators have set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Values(BTreeMap<String, String>);

impl Values {
    /// The value in effect.
    pub fn get(&self, setting: &Setting) -> &str {
        self.0.get(setting.name).map_or(setting.default, String::as_str)
    }

    /// The value in effect of the setting with one of this module's names.
    ///
    /// # Panics
    /// There is no such setting.
    pub fn of(&self, name: &str) -> &str {
        self.get(Setting::named(name).expect("it is in the table"))
    }

    /// Whether a value was set, even if it equals the default.
    pub fn is_set(&self, setting: &Setting) -> bool {
        self.0.contains_key(setting.name)
    }
}

impl FromIterator<(&'static Setting, String)> for Values {
    fn from_iter<I: IntoIterator<Item = (&'static Setting, String)>>(values: I) -> Self {
        Self(values.into_iter().map(|(setting, value)| (setting.name.to_owned(), value)).collect())
    }
}

/// A value of [`TRASH`] in seconds; `None` if the trash is off.
pub fn retention_seconds(value: &str) -> Option<u64> {
    units::duration(value, units::DAY).ok().map(|duration| duration.as_secs()).filter(|seconds| *seconds > 0)
}

/// A bare number counts days. The result has the largest unit that divides it.
fn canonical_retention(text: &str) -> Option<String> {
    let duration = if text.eq_ignore_ascii_case("off") {
        Duration::ZERO
    } else {
        units::duration(text, units::DAY).ok()?
    };
    if duration.is_zero() {
        return Some("off".to_owned());
    }
    let seconds = (units::SECOND..=TRASH_MAX).contains(&duration).then_some(duration.as_secs())?;
    let units = [(86_400, 'd'), (3600, 'h'), (60, 'm'), (1, 's')];
    let (unit, suffix) = units.into_iter().find(|(unit, _)| seconds.is_multiple_of(*unit))?;
    Some(format!("{}{suffix}", seconds / unit))
}

/// A value of [`ELECTION_TIMEOUT`] or [`RECALL_TIMEOUT`]; `None` if it is off.
pub fn milliseconds(value: &str) -> Option<u64> {
    units::duration(value, units::SECOND).ok().and_then(|duration| duration.as_millis().try_into().ok())
}

/// A bare number is refused: some would mean seconds and others milliseconds.
fn canonical_timeout(text: &str, range: std::ops::RangeInclusive<u64>) -> Option<String> {
    let ms = milliseconds(text).filter(|ms| range.contains(ms) && text.parse::<f64>().is_err())?;
    let units = [(3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];
    let (unit, suffix) = units.into_iter().find(|(unit, _)| ms.is_multiple_of(*unit))?;
    Some(format!("{}{suffix}", ms / unit))
}

/// A value of [`RECOVERY_SHARE`], [`SCRUB_SHARE`] or [`CONVERSION_SHARE`].
pub fn percent(value: &str) -> Option<u32> {
    value.strip_suffix('%').unwrap_or(value).trim_end().parse().ok().filter(|share| (1..=100).contains(share))
}

/// A value of [`TRASH_LIMIT`] in bytes; `None` if there is no limit.
pub fn limit_bytes(value: &str) -> Option<u64> {
    units::size(value, 1).ok().filter(|bytes| *bytes > 0)
}

/// A bare number is refused: taken for bytes, it would empty the trash. The result has the largest unit that divides it.
fn canonical_limit(text: &str) -> Option<String> {
    if text == "0" || text.eq_ignore_ascii_case("off") {
        return Some("off".to_owned());
    }
    let bytes = limit_bytes(text).filter(|bytes| *bytes >= units::KIB && text.parse::<f64>().is_err())?;
    canonical_size(bytes)
}

/// Bech32 as age uses it, without its limit on the length.
enum LongBech32 {}

impl bech32::Checksum for LongBech32 {
    type MidstateRepr = u32;
    type CorrectionField = <bech32::Bech32 as bech32::Checksum>::CorrectionField;
    const ROOT_GENERATOR: Self::CorrectionField = bech32::Bech32::ROOT_GENERATOR;
    const ROOT_EXPONENTS: std::ops::RangeInclusive<usize> = bech32::Bech32::ROOT_EXPONENTS;
    const CODE_LENGTH: usize = 4096;
    const CHECKSUM_LENGTH: usize = bech32::Bech32::CHECKSUM_LENGTH;
    const GENERATOR_SH: [u32; 5] = bech32::Bech32::GENERATOR_SH;
    const TARGET_RESIDUE: u32 = bech32::Bech32::TARGET_RESIDUE;
}

/// The checksum of each key is verified: a backup for a mistyped key could never be read.
fn canonical_recipients(text: &str) -> Option<String> {
    let keys = text.split(|c: char| c == ',' || c.is_whitespace()).filter(|key| !key.is_empty());
    let keys = Vec::from_iter(keys.map(str::to_lowercase));
    let are_all = |prefix: &str, bytes: usize| {
        keys.iter().all(|key| {
            let checked = bech32::primitives::decode::CheckedHrpstring::new::<LongBech32>(key);
            checked.is_ok_and(|key| key.hrp().as_str() == prefix && key.byte_iter().count() == bytes)
        })
    };
    ((1..=4).contains(&keys.len()) && (are_all("age", 32) || are_all("age1pq", 1216))).then(|| keys.join(","))
}

/// It takes the values of `jute.maxbuffer`, whose default is 0xfffff.
fn canonical_buffer(text: &str) -> Option<String> {
    let hexadecimal =
        text.to_ascii_lowercase().strip_prefix("0x").map(|digits| u64::from_str_radix(digits, 16));
    let bytes = hexadecimal.map_or_else(|| limit_bytes(text), Result::ok)?;
    let is_accepted = (1_000_000..=crate::znode::BUFFER_BYTES_MAX as u64).contains(&bytes);
    canonical_size(bytes.max(1 << 20)).filter(|_| is_accepted)
}

fn canonical_size(bytes: u64) -> Option<String> {
    let units = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K'), (0, 'B')];
    let (shift, suffix) = units.into_iter().find(|(shift, _)| bytes.is_multiple_of(1 << shift))?;
    Some(format!("{}{suffix}", bytes >> shift))
}

fn canonical_number(text: &str, range: std::ops::RangeInclusive<u32>) -> Option<String> {
    text.parse().ok().filter(|number| range.contains(number)).map(|number| number.to_string())
}

fn canonical_switch(text: &str) -> Option<String> {
    let on = one_of(&["on", "true", "yes", "1"], text).map(|_| "on");
    on.or(one_of(&["off", "false", "no", "0"], text).map(|_| "off")).map(str::to_owned)
}

fn one_of(words: &[&str], text: &str) -> Option<String> {
    words.iter().find(|word| word.eq_ignore_ascii_case(text)).map(|word| (*word).to_owned())
}

fn names() -> String {
    SETTINGS.iter().map(|setting| setting.name).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_canonical() {
        assert!(SETTINGS.is_sorted_by(|a, b| a.name < b.name));
        for setting in SETTINGS {
            assert_eq!(Setting::named(setting.name).map(|found| found.name), Ok(setting.name));
            assert_eq!(setting.canonical(setting.default).as_deref(), Ok(setting.default));
        }
        for (name, value) in INITIAL {
            assert_eq!(Setting::named(name).unwrap().canonical(value).as_deref(), Ok(value));
        }
    }

    #[test]
    fn the_trash_takes_durations_as_typed() {
        let trash = Setting::named(TRASH).expect("a setting");
        for (typed, stored) in
            [("7", "7d"), ("1 week", "7d"), ("1h30m", "90m"), ("0", "off"), ("OFF\r", "off")]
        {
            assert_eq!(trash.canonical(typed).as_deref(), Ok(stored));
        }
        for wrong in ["", "on", "-1d", "5ms", "11y"] {
            assert!(trash.canonical(wrong).is_err(), "{wrong}");
        }
        assert_eq!((retention_seconds("90m"), retention_seconds("off")), (Some(5400), None));
    }

    #[test]
    fn names_and_values_work_as_typed() {
        let cache = Setting::named(" Cache").expect("a setting");
        assert_eq!(cache.canonical("\u{feff}FULL\r\n").as_deref(), Ok("full"));
        let error = cache.canonical("fast\n").expect_err("no mode").to_string();
        assert_eq!(error, r"the setting 'cache' takes strict or full, not 'fast\n'");
        let autoscale = Setting::named("pg-autoscale").expect("a setting");
        assert_eq!(["True", "0"].map(|typed| autoscale.canonical(typed).unwrap()), ["on", "off"]);
        let error = Setting::named("cash").expect_err("no setting").to_string();
        assert!(error.contains("'cash'") && error.contains("are: cache"), "{error}");
    }
}
