//! Sizes and durations as people type them, for flags, settings and mount options.
//!
//! Size suffixes follow GNU coreutils: `K`, `M`, `G`, `T` and `KiB`, `MiB`, … are powers of 1024; `KB`, `MB`, … are
//! powers of 1000. Each caller says what a number without a suffix means.

use crate::text::escape;
use std::time::Duration;

/// One kibibyte, as the unit of a bare number.
pub const KIB: u64 = 1 << 10;
/// One mebibyte, as the unit of a bare number.
pub const MIB: u64 = 1 << 20;
/// One second, as the unit of a bare number.
pub const SECOND: Duration = Duration::from_secs(1);
/// One day, as the unit of a bare number.
pub const DAY: Duration = Duration::from_secs(86_400);

/// Why a size or a duration was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The text is not a size.
    #[error("'{}' is not a size; write for example 512K, 10G, 10GiB or 1.5T", escape(.0))]
    Size(String),
    /// The text is not a duration.
    #[error("'{}' is not a duration; write for example 30s, 5m, 1h30m or 7d", escape(.0))]
    Duration(String),
    /// The value does not fit.
    #[error("'{}' is too large", escape(.0))]
    TooLarge(String),
}

/// Parses a size into bytes. A bare number counts `bare_unit` bytes each.
pub fn size(text: &str, bare_unit: u64) -> Result<u64, UnitError> {
    let lower = text.trim().to_ascii_lowercase();
    let is_decimal = lower.ends_with('b') && !lower.ends_with("ib");
    let config = parse_size::Config::new().with_default_factor(bare_unit);
    let config = if is_decimal { config.with_decimal() } else { config.with_binary() };
    let number = lower.strip_prefix('+').unwrap_or(&lower);
    // The parser skips spaces between digits, which would read "1 5G" as 15 GiB.
    let is_one_number = number.split_whitespace().skip(1).all(|word| word.chars().all(char::is_alphabetic));
    match config.parse_size(number) {
        Ok(bytes) if is_one_number => Ok(bytes),
        Err(parse_size::Error::PosOverflow) => Err(UnitError::TooLarge(text.to_owned())),
        _ => Err(UnitError::Size(text.to_owned())),
    }
}

/// Parses a size into a count of `unit`s, rounded up. A bare number is that count.
pub fn size_in<T: TryFrom<u64>>(text: &str, unit: u64) -> Result<T, UnitError> {
    let count = text.parse().or_else(|_| size(text, unit).map(|bytes| bytes.div_ceil(unit)))?;
    T::try_from(count).map_err(|_| UnitError::TooLarge(text.to_owned()))
}

/// Parses a duration. A bare number counts `bare_unit` each.
pub fn duration(text: &str, bare_unit: Duration) -> Result<Duration, UnitError> {
    let too_large = || UnitError::TooLarge(text.to_owned());
    let invalid = || UnitError::Duration(text.to_owned());
    let trimmed = text.trim();
    let trimmed = trimmed.strip_prefix('+').unwrap_or(trimmed);
    if trimmed.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        let count: f64 = trimmed.parse().map_err(|_| invalid())?;
        return Duration::try_from_secs_f64(count * bare_unit.as_secs_f64()).map_err(|_| too_large());
    }
    // "5M" is five months to some programs and five minutes to others.
    if trimmed.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(invalid());
    }
    humantime::parse_duration(&trimmed.to_ascii_lowercase()).map_err(|_| invalid())
}

/// Parses a duration into a count of `unit`s, rounded up. A bare number is that count.
pub fn duration_in<T: TryFrom<u64>>(text: &str, unit: Duration) -> Result<T, UnitError> {
    let count = match text.parse() {
        Ok(count) => Some(count),
        Err(_) => u64::try_from(duration(text, unit)?.as_nanos().div_ceil(unit.as_nanos())).ok(),
    };
    count.and_then(|count| T::try_from(count).ok()).ok_or_else(|| UnitError::TooLarge(text.to_owned()))
}

/// Parser of a flag that counts bytes.
pub fn bytes<T: TryFrom<u64>>(text: &str) -> Result<T, UnitError> {
    size_in(text, 1)
}

/// Parser of a flag that counts MiB.
pub fn mebibytes<T: TryFrom<u64>>(text: &str) -> Result<T, UnitError> {
    size_in(text, MIB)
}

/// Parser of a flag that counts seconds.
pub fn seconds<T: TryFrom<u64>>(text: &str) -> Result<T, UnitError> {
    duration_in(text, SECOND)
}

/// A size in a unit that a person reads, such as `1.5 GiB`.
pub fn size_text(count: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    let mut value = count as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_take_suffixes_and_fractions() {
        let sizes = [
            ("65536", 65_536),
            ("+7", 7),
            ("64k", 64 << 10),
            ("4M", 4 << 20),
            ("10G", 10 << 30),
            ("10GiB", 10 << 30),
            ("10Gi", 10 << 30),
            (" 10 gib ", 10 << 30),
            ("10GB", 10_000_000_000),
            ("1.5T", 3 << 39),
            ("100B", 100),
        ];
        for (text, expected) in sizes {
            assert_eq!(size(text, 1), Ok(expected), "{text}");
        }
        for text in ["", "G", "-1", "1,5G", "1 5G", "10X", "1.2.3", "ten"] {
            assert_eq!(size(text, 1), Err(UnitError::Size(text.to_owned())));
        }
        assert_eq!(size("99999999T", 1), Err(UnitError::TooLarge("99999999T".to_owned())));
    }

    #[test]
    fn durations_take_suffixes_and_fractions() {
        let durations =
            [("30", 30_000), ("0.5", 500), ("30s", 30_000), ("30S", 30_000), ("5m", 300_000), ("250ms", 250)];
        for (text, millis) in durations.into_iter().chain([("1h30m", 5_400_000), ("1.5h", 5_400_000)]) {
            assert_eq!(duration(text, SECOND), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", ".", "-1", "soon", "5M", "1,5s", "nan", "10G"] {
            assert_eq!(duration(text, SECOND), Err(UnitError::Duration(text.to_owned())));
        }
    }

    #[test]
    fn a_bare_number_counts_the_unit_of_its_flag() {
        assert_eq!(["256", "1.5G", "1K", "0"].map(mebibytes), [Ok(256_u64), Ok(1536), Ok(1), Ok(0)]);
        assert_eq!(["90", "5 min", "500ms", "0s"].map(seconds), [Ok(90_u32), Ok(300), Ok(1), Ok(0)]);
        assert_eq!(["30", "2w"].map(|text| duration_in(text, DAY)), [Ok(30_u32), Ok(14)]);
        assert_eq!(size("0.5", MIB), Ok(512 * KIB));
        assert_eq!(size("100B", MIB), Ok(100));
        assert_eq!(seconds(&u64::MAX.to_string()), Ok(u64::MAX));
        assert_eq!(bytes::<u32>("5G"), Err(UnitError::TooLarge("5G".to_owned())));
    }
}
