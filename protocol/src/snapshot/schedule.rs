//! Schedules of snapshots. Time is cut into *slots* in UTC, and each slot gets one snapshot, which is named after it.

use crate::id::InodeId;
use crate::text::escape;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

/// Most snapshots that one schedule keeps, which leaves room for others.
pub const KEPT_MAX: u32 = 240;
/// Most directories with a schedule.
pub const SCHEDULES_MAX: u32 = 1024;

const DAY: i64 = 86_400;
/// The last second of the year 9999.
const SECONDS_MAX: i64 = 253_402_300_799;

/// The length of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the names say it")]
pub enum Period {
    Minutely,
    Hourly,
    Daily,
    /// From Monday.
    Weekly,
    Monthly,
}

fn rfc3339(seconds: i64) -> String {
    let since = Duration::from_secs(seconds.clamp(0, SECONDS_MAX).unsigned_abs());
    humantime::format_rfc3339_seconds(UNIX_EPOCH + since).to_string()
}

impl Period {
    const ALL: [Self; 5] = [Self::Minutely, Self::Hourly, Self::Daily, Self::Weekly, Self::Monthly];

    /// As people write it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Minutely => "minutely",
            Self::Hourly => "hourly",
            Self::Daily => "daily",
            Self::Weekly => "weekly",
            Self::Monthly => "monthly",
        }
    }

    /// When the slot of a moment begins. Both are seconds since 1970.
    pub fn slot(self, seconds: i64) -> i64 {
        let into = match self {
            Self::Minutely => seconds.rem_euclid(60),
            Self::Hourly => seconds.rem_euclid(3600),
            Self::Daily => seconds.rem_euclid(DAY),
            // 1970 began on a Thursday.
            Self::Weekly => (seconds + 3 * DAY).rem_euclid(7 * DAY),
            Self::Monthly => {
                let day: i64 = rfc3339(seconds)[8..10].parse().unwrap_or(1);
                (day - 1) * DAY + seconds.rem_euclid(DAY)
            }
        };
        seconds - into
    }

    /// The name of a slot's snapshot, such as `hourly-2026-03-01T14`.
    pub fn name(self, slot: i64) -> String {
        let length = match self {
            Self::Minutely => 16,
            Self::Hourly => 13,
            Self::Daily | Self::Weekly => 10,
            Self::Monthly => 7,
        };
        format!("{}-{}", self.word(), rfc3339(slot)[..length].replace(':', "-"))
    }
}

/// How many snapshots of each period are kept. It is written as `hourly=24,daily=30`, or `none`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Retention(pub BTreeMap<Period, u32>);

impl Retention {
    /// Refuses counts that a directory cannot have.
    ///
    /// # Errors
    /// A sentence with the cause.
    pub fn check(&self) -> Result<(), String> {
        match self.0.values().map(|count| u64::from(*count)).sum::<u64>() {
            _ if self.0.values().any(|count| *count == 0) => Err("a count is at least 1".into()),
            sum if sum > KEPT_MAX.into() => {
                Err(format!("a schedule keeps at most {KEPT_MAX} snapshots, not {sum}"))
            }
            _ => Ok(()),
        }
    }
}

impl std::str::FromStr for Retention {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}').trim().to_lowercase();
        let mut counts = BTreeMap::new();
        if text == "none" {
            return Ok(Self(counts));
        }
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let parsed = part.split_once('=').and_then(|(word, count)| {
                let period = Period::ALL.into_iter().find(|period| period.word() == word.trim())?;
                Some((period, count.trim().parse::<u32>().ok()?))
            });
            let Some((period, count)) = parsed else {
                let words = Period::ALL.map(Period::word).join(", ");
                return Err(format!("'{}' is not PERIOD=COUNT; the periods are {words}", escape(part)));
            };
            if counts.insert(period, count).is_some() {
                return Err(format!("{} is given twice", period.word()));
            }
        }
        if counts.is_empty() {
            return Err("write for example hourly=24,daily=30, or none".into());
        }
        counts.retain(|_, count| *count > 0);
        let retention = Self(counts);
        retention.check().map(|()| retention)
    }
}

impl std::fmt::Display for Retention {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts: Vec<_> =
            self.0.iter().map(|(period, count)| format!("{}={count}", period.word())).collect();
        f.pad(&if parts.is_empty() { "none".to_owned() } else { parts.join(",") })
    }
}

/// A directory's schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The directory.
    pub directory: InodeId,
    /// Where it is.
    pub path: Vec<u8>,
    /// What is kept.
    pub keep: Retention,
    /// The periods whose last slot has no snapshot.
    pub missed: Vec<Period>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_named_in_utc() {
        // Thursday, 29 February 2024, 14:07:09.
        let names = Period::ALL.map(|period| period.name(period.slot(1_709_215_629)));
        let expected = [
            "minutely-2024-02-29T14-07",
            "hourly-2024-02-29T14",
            "daily-2024-02-29",
            "weekly-2024-02-26",
            "monthly-2024-02",
        ];
        assert_eq!(names, expected);
        assert_eq!(Period::Monthly.slot(1_709_215_629), 1_706_745_600);
    }

    #[test]
    fn a_retention_is_read_as_people_type_it() {
        let shown = |text: &str| text.parse::<Retention>().map(|keep| keep.to_string());
        assert_eq!(shown(" Daily = 30, hourly=24,weekly=0,").as_deref(), Ok("hourly=24,daily=30"));
        assert_eq!(shown("NONE").as_deref(), Ok("none"));
        for (bad, cause) in [
            ("", "for example"),
            ("yearly=1", "periods are"),
            ("daily=-1", "PERIOD=COUNT"),
            ("daily=1,daily=2", "twice"),
            ("daily=241", "at most 240"),
        ] {
            assert!(shown(bad).unwrap_err().contains(cause), "{bad}");
        }
    }
}
