//! Znodes as text and as JSON.

use super::arguments::{format_acl, letters};
use protocol::text::escape;
use protocol::znode::{Acl, Stat};
use serde_json::{Value, json};
use std::time::{Duration, UNIX_EPOCH};

/// The start of the year 10000, which RFC 3339 cannot express.
const TIME_MS_END: i64 = 253_402_300_800_000;

fn time(milliseconds: i64) -> String {
    if !(0..TIME_MS_END).contains(&milliseconds) {
        return format!("{milliseconds}ms");
    }
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(milliseconds.unsigned_abs()))
        .to_string()
}

/// One line per field, under zkCli's names. Revisions are decimal, as `--from` takes them.
pub(super) fn stat_text(stat: &Stat, acl: &[Acl]) -> String {
    let fields = [
        ("cZxid", stat.czxid.to_string()),
        ("ctime", time(stat.ctime)),
        ("mZxid", stat.mzxid.to_string()),
        ("mtime", time(stat.mtime)),
        ("pZxid", stat.pzxid.to_string()),
        ("cversion", stat.cversion.to_string()),
        ("dataVersion", stat.version.to_string()),
        ("aclVersion", stat.aversion.to_string()),
        ("ephemeralOwner", format!("{:#x}", stat.ephemeral_owner)),
        ("dataLength", stat.data_length.to_string()),
        ("numChildren", stat.num_children.to_string()),
        ("acl", escape(&format_acl(acl)).to_string()),
    ];
    fields.iter().map(|(name, value)| format!("{name} = {value}\n")).collect()
}

/// A header and one row per znode.
pub(super) fn table(rows: &[(&str, Stat)]) -> String {
    let cells = |(name, stat): &(&str, Stat)| {
        let ephemeral = if stat.ephemeral_owner == 0 { "no" } else { "yes" };
        [
            stat.version.to_string(),
            stat.num_children.to_string(),
            stat.data_length.to_string(),
            time(stat.mtime).to_string(),
            ephemeral.to_owned(),
            escape(name).to_string(),
        ]
    };
    crate::table::table(
        [">VERSION", ">CHILDREN", ">BYTES", "MODIFIED", "EPHEMERAL", "NAME"],
        rows.iter().map(cells),
    ) + "\n"
}

pub(super) fn stat_json(path: &str, stat: &Stat) -> Value {
    json!({ "path": path, "stat": stat })
}

pub(super) fn acl_json(acl: &[Acl]) -> Value {
    acl.iter()
        .map(|Acl { rights, id }| json!({ "scheme": id.scheme, "id": id.id, "rights": letters(*rights) }))
        .collect()
}

/// Data that is not UTF-8 goes under `data_hex` instead of `data`.
pub(super) fn data_json(path: &str, data: Option<&[u8]>, stat: &Stat) -> Value {
    let mut object = stat_json(path, stat);
    match data.map(std::str::from_utf8).transpose() {
        Ok(text) => object["data"] = json!(text),
        Err(_) => {
            let digits = hex_simd::encode_to_string(data.unwrap_or_default(), hex_simd::AsciiCase::Lower);
            object["data_hex"] = json!(digits);
        }
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_can_be_printed() {
        assert_eq!(time(1_500), "1970-01-01T00:00:01.500Z");
        assert_eq!((time(-1), time(TIME_MS_END)), ("-1ms".into(), "253402300800000ms".into()));
    }
}
