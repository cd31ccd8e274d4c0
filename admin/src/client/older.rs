//! Codes for the warnings of servers before protocol 26, which send only sentences. Those sentences are released, and stay.

use protocol::cold::PoolState;
use protocol::diagnosis::{Code, Codes};

const PHRASES: [(&str, Code); 6] = [
    ("the metadata was rolled back", Code::Outdated),
    ("from before a restore", Code::Outdated),
    (PoolState::UNREADABLE, Code::Unreadable),
    (" is full (", Code::Full),
    ("placement groups wait for", Code::StoreMissing),
    ("placement groups have moved", Code::StoreMissing),
];

pub(crate) fn codes(warnings: &[String]) -> Codes {
    let mut codes = Codes::default();
    for warning in warnings {
        let by_phrase =
            PHRASES.iter().find(|(phrase, _)| warning.contains(phrase)).map(|(_, code)| code.clone());
        codes.note(maintenance(warning).or(by_phrase), warning.clone());
    }
    codes
}

fn maintenance(warning: &str) -> Option<Code> {
    let sentence = protocol::monitor::maintenance_warning("HOST");
    let (before, after) = sentence.split_once("HOST")?;
    let host = warning.strip_prefix(before)?.strip_suffix(after)?;
    Some(Code::Maintenance(host.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_sentences_get_their_codes() {
        let warnings = [
            "data server 1 is full (95.0 %): writes that need space on it are refused with ENOSPC".to_owned(),
            "data server 2 is nearly full (90.0 %); delete files or add data servers".to_owned(),
            "these metadata servers are from before a restore: n1.admin-1 has seen generation 1.".to_owned(),
            protocol::monitor::maintenance_warning("node-2"),
        ];
        let found = Vec::from_iter(codes(&warnings).0.into_iter().map(|(_, code)| code));
        assert_eq!(found, [Code::Full, Code::Outdated, Code::Maintenance("node-2".into())]);
    }
}
