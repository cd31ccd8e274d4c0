//! Kubernetes' quantities, such as `10Gi`, `1.5G` or `1e9`. Pure.

use anyhow::Context as _;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use protocol::text::escape;

/// The quantity as a whole number, rounded up.
pub(super) fn whole(Quantity(text): &Quantity) -> anyhow::Result<u64> {
    parse(text).with_context(|| format!("'{}' is not a quantity between 1 and 16Ei", escape(text)))
}

fn parse(text: &str) -> Option<u64> {
    let text = text.trim().trim_start_matches('+');
    let (number, suffix) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let place = |all: [&str; 6]| all.iter().position(|one| *one == suffix).map(|at| at as i32 + 1);
    let (twos, tens) =
        match (place(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]), place(["k", "M", "G", "T", "P", "E"])) {
            (Some(place), _) => (10 * place, 0),
            (_, Some(place)) => (0, 3 * place),
            _ if suffix.is_empty() => (0, 0),
            _ if suffix == "m" => (0, -3),
            _ => (0, suffix.strip_prefix(['e', 'E'])?.parse::<i8>().ok()?.into()),
        };
    let value = format!("{integer}{fraction}").parse::<u128>().ok()?.checked_mul(1 << twos)?;
    let tens = tens - i32::try_from(fraction.len()).ok()?;
    let scale = 10_u128.checked_pow(tens.unsigned_abs())?;
    let value = if tens < 0 { value.div_ceil(scale) } else { value.checked_mul(scale)? };
    u64::try_from(value).ok().filter(|value| *value > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_quantity_is_exact() {
        let known = [
            ("10Gi", 10 << 30),
            ("1.5Gi", 3 << 29),
            ("1.5G", 1_500_000_000),
            ("1e9", 1_000_000_000),
            ("1E", 1_000_000_000_000_000_000),
            ("1181116006400m", 1_181_116_007),
            ("100k", 100_000),
            ("7", 7),
        ];
        for (text, value) in known {
            assert_eq!(parse(text), Some(value), "{text}");
        }
        for wrong in ["", "0", "-1Gi", "16Ei", "1GB", "Gi", "1.2.3", "1e999"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
