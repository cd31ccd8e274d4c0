//! A pool's cold data as text and as JSON.

use fs_client::status_text::{bytes, duration};
use protocol::cold::{Policy, PoolState};
use serde_json::{Value, json};

fn erasure(policy: &Policy) -> String {
    policy.erasure.map_or("off".to_owned(), |code| code.to_string())
}

fn compression(policy: &Policy) -> &'static str {
    if policy.is_compressed { "zstd" } else { "off" }
}

/// Names and values for `zabfs pool show`. `domain` is the pool's failure domain.
pub(crate) fn lines(state: Option<&PoolState>, domain: &str) -> Vec<(&'static str, String)> {
    let Some(state @ PoolState { tally, .. }) = state else {
        return vec![("erasure", "off".to_owned()), ("compression", "off".to_owned())];
    };
    let mut lines = match &state.policy {
        None => vec![("erasure", "unknown: a restore has lost the settings".to_owned())],
        Some(policy) => vec![
            ("erasure", erasure(policy)),
            ("compression", compression(policy).to_owned()),
            ("per_domain", policy.per_domain.to_string()),
            ("cold_after", duration(policy.after_s)),
            ("cold_class", policy.class.clone().unwrap_or("none".to_owned())),
        ],
    };
    lines.extend([
        ("replicated", bytes(state.replicated)),
        ("coded", bytes(tally.coded)),
        ("raw", format!("{} in fragments, which saves {}", bytes(tally.raw), bytes(state.saved))),
        ("degraded", bytes(tally.degraded)),
        ("misplaced", bytes(tally.misplaced)),
    ]);
    let unreadable = [("unavailable", tally.unavailable), ("lost", tally.lost)]
        .into_iter()
        .filter(|(_, count)| *count > 0);
    lines.extend(
        unreadable.map(|(name, count)| (name, format!("{}; {}", bytes(count), PoolState::UNREADABLE))),
    );
    lines.push(("queued", format!("{} chunk{}", state.queued, if state.queued == 1 { "" } else { "s" })));
    let more = |count: u8, noun: &str| format!("{count} more {noun}{}", if count == 1 { "" } else { "s" });
    lines.extend(state.spare.map(|(disks, domains)| {
        (
            "worst stripe",
            format!("survives the loss of {}, or of {}", more(domains, domain), more(disks, "disk")),
        )
    }));
    lines.extend(
        (state.uncounted > 0)
            .then(|| ("counting", format!("{} groups; these figures may be outdated", state.uncounted))),
    );
    lines
}

pub(crate) fn json(state: &PoolState) -> Value {
    let (policy, tally) = (state.policy.as_ref(), &state.tally);
    json!({
        "erasure": policy.map(erasure),
        "compression": policy.map(compression),
        "per_domain": policy.map(|policy| policy.per_domain),
        "cold_after": policy.map(|policy| policy.after_s),
        "cold_class": policy.map(|policy| &policy.class),
        "replicated": state.replicated,
        "coded": tally.coded,
        "raw": tally.raw,
        "saved": state.saved,
        "degraded": tally.degraded,
        "misplaced": tally.misplaced,
        "unavailable": tally.unavailable,
        "lost": tally.lost,
        "queued": state.queued,
        "uncounted_groups": state.uncounted,
        "spare_disks": state.spare.map(|(disks, _)| disks),
        "spare_domains": state.spare.map(|(_, domains)| domains),
        "held": tally.held,
    })
}
