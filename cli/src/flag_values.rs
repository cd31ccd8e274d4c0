//! Parsers for flags that take a size or a duration within a range.

use clap::builder::ValueParser;
use protocol::units::{self, UnitError};
use std::ops::RangeInclusive;

/// A count of seconds, or a duration.
pub(crate) fn seconds(range: RangeInclusive<u32>) -> ValueParser {
    within(range, "seconds", units::seconds)
}

/// A count of days, or a duration.
pub(crate) fn days(range: RangeInclusive<u32>) -> ValueParser {
    within(range, "days", |text| units::duration_in(text, units::DAY))
}

/// A count of MiB, or a size.
pub(crate) fn mebibytes(range: RangeInclusive<u32>) -> ValueParser {
    within(range, "MiB", units::mebibytes)
}

fn within(
    range: RangeInclusive<u32>,
    unit: &'static str,
    parse: fn(&str) -> Result<u32, UnitError>,
) -> ValueParser {
    ValueParser::new(move |text: &str| match parse(text) {
        Ok(count) if range.contains(&count) => Ok(count),
        Ok(_) => Err(format!("it must be from {} to {} {unit}", range.start(), range.end())),
        Err(error) => Err(error.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use crate::Cli;
    use clap::Parser as _;

    fn parse(line: &str) -> Result<String, String> {
        let parsed = Cli::try_parse_from(format!("zabfs {line}").split(' '));
        parsed.map(|cli| format!("{cli:?}")).map_err(|error| error.to_string())
    }

    #[test]
    fn a_value_with_a_unit_equals_the_bare_number() {
        for (command, with_unit, bare) in [
            ("bench data --size", "1.5G", "1536"),
            ("bench data --seconds", "2m", "120"),
            ("bench metadata --seconds", "30s", "30"),
            ("bench metadata --overload", "1h", "3600"),
            ("data drain 1 --timeout", "5m", "300"),
            ("recovery wait --timeout", "1h30m", "5400"),
            ("fsck --memory", "2GiB", "2048"),
            ("pool create p --chunk-size", "8MiB", "8388608"),
            ("pool create p --inline-limit", "16k", "16384"),
            ("init --dir d --days", "2w", "14"),
        ] {
            let expected = parse(&format!("{command} {bare}")).expect(command);
            assert_eq!(parse(&format!("{command} {with_unit}")), Ok(expected));
        }
    }

    #[test]
    fn a_value_out_of_range_is_refused_with_the_range() {
        let error = parse("bench data --seconds 2h").expect_err("too long");
        assert!(error.contains("from 1 to 3600 seconds"), "{error}");
    }
}
