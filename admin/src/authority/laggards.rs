//! Waiting for the holders that are behind, and naming them.

use super::Flags;
use crate::error::{Error, ErrorKind};
use crate::event::Event;
use crate::plan::{Facts, Plan, Wait};
use protocol::access::rotation::{Cause, Laggard};
use protocol::identity::TrustState;
use protocol::text::escape_word;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// More are only counted.
const NAMED_MAX: usize = 16;

/// The name by which an operator leaves a holder out.
fn name_of(laggard: &Laggard) -> &str {
    if laggard.host.is_empty() { &laggard.name } else { &laggard.host }
}

pub(super) fn names(all: &[Laggard]) -> Vec<String> {
    Vec::from_iter(BTreeSet::from_iter(all.iter().map(|laggard| name_of(laggard).to_owned())))
}

/// Names each machine once, with the certificate whose cause is the most telling.
pub(super) fn describe(all: &[Laggard]) -> String {
    let mut machines: BTreeMap<&str, &Laggard> = BTreeMap::new();
    for laggard in all {
        let known = machines.entry(name_of(laggard)).or_insert(laggard);
        *known = if laggard.cause < known.cause { laggard } else { known };
    }
    let describe = |(machine, laggard): (&&str, &&Laggard)| {
        let cause = match &laggard.cause {
            Cause::OldFiles => "does not have its new files".to_owned(),
            Cause::Silent(session) => {
                format!("has a silent session; if its process is dead, run 'zabfs session evict {session}'")
            }
            _ => "has not been heard from".to_owned(),
        };
        format!("{} ({} {cause})", escape_word(machine), escape_word(&laggard.name))
    };
    let more = (machines.len() > NAMED_MAX).then(|| format!("{} more", machines.len() - NAMED_MAX));
    Vec::from_iter(machines.iter().take(NAMED_MAX).map(describe).chain(more)).join(", ")
}

/// Pauses, unless the command's time is over.
pub(super) fn wait_for<T>(facts: &Facts, flags: &Flags, what: &str) -> Plan<T> {
    let wait = Wait::new("holders", flags.timeout.unwrap_or(Duration::MAX));
    facts.wait(wait.every(POLL_INTERVAL).showing(Event::Waiting(what.to_owned())))?;
    Err(Error::new(
        ErrorKind::Incomplete,
        format_args!("the rotation is unfinished, and the same command goes on with it: {what}"),
    )
    .into())
}

/// Waits until all holders but those of `--without` and `left_out` have reached `goal`.
pub(super) fn until_reached(facts: &Facts, flags: &Flags, goal: TrustState, left_out: &[String]) -> Plan {
    match &facts.cluster().behind(goal, [&flags.without, left_out].concat())?[..] {
        [] => Ok(()),
        behind => {
            wait_for(facts, flags, &format!("behind are {}; --without NAME leaves one out", describe(behind)))
        }
    }
}

/// Tells how machines return that are locked out now.
pub(super) fn tell_return(facts: &Facts, machines: &[String]) -> Plan {
    if machines.is_empty() {
        return Ok(());
    }
    facts.done(format_args!(
        "Locked out: {}. To return with its data, each needs 'zabfs token create' here and 'zabfs join TOKEN' there, or its new tls \
         directory if it was set up by hand.",
        list(machines)
    ))
}

pub(super) fn list(names: &[String]) -> String {
    Vec::from_iter(names.iter().map(|name| escape_word(name).to_string())).join(", ")
}
