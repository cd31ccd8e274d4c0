//! The journal of events, for `zabfs events`.
//!
//! Most events are changes of a *condition*. The leader describes all conditions now and then, and records those that differ from
//! what the journal has last said. That is stored with the events, so a new leader misses no lasting change. Other events are noted
//! when their transaction is proposed, and recorded after it; a leader that dies in between loses the note.

use super::{Sources, describe};
use crate::cluster::interface::Summary;
use crate::cluster::settings::{self, cluster_version};
use crate::cluster::{Context, machines};
use crate::replica::{Kind, Notes, event};
use crate::state::StoreError;
use protocol::fleet::Event;
use protocol::meta::ClusterStatus;
use protocol::settings::SETTINGS;
use std::collections::BTreeMap;

/// Milliseconds between two descriptions. A large cluster gets one more for every four placement groups.
const INTERVAL_MS: u64 = 1000;

/// By kind and subject: what holds of it, and whether that means trouble. `None` leaves it as the journal has it.
#[derive(Default)]
struct Conditions(BTreeMap<(String, String), Option<(String, bool)>>);

type Said = BTreeMap<(String, String), String>;

impl Conditions {
    fn say(&mut self, kind: Kind, subject: String, predicate: impl Into<String>, is_warning: bool) {
        self.0.insert((kind.word(), subject), Some((predicate.into(), is_warning)));
    }

    /// The events since `said`, and what has been said after them.
    fn since(self, mut said: Said, time: i64) -> (Vec<Event>, Said) {
        let (mut events, mut now) = (Vec::new(), Said::new());
        for (key, condition) in self.0 {
            let before = said.remove(&key);
            if let Some((predicate, is_warning)) =
                condition.as_ref().filter(|new| Some(&new.0) != before.as_ref())
            {
                events.push(event(time, &key.0, *is_warning, &format!("{} {predicate}", key.1)));
            }
            now.extend(
                condition.map(|(predicate, _)| predicate).or(before).map(|predicate| (key, predicate)),
            );
        }
        for (kind, subject) in said.into_keys() {
            let is_server = [Kind::Data, Kind::Metadata].map(Kind::word).contains(&kind);
            let end = if is_server { "is removed" } else { "has ended" };
            events.push(event(time, &kind, false, &format!("{subject} {end}")));
        }
        (events, now)
    }
}

/// When the conditions are next described.
#[derive(Default)]
pub(crate) struct Recorder {
    describe_at: u64,
}

impl Recorder {
    /// The leader's periodic work. What is refused is tried again.
    pub(crate) fn tend_journal(&mut self, cx: &mut Context<'_>, sources: Sources<'_>) {
        if !cx.replica.machine.is_formed() || cx.now.ms < self.describe_at {
            return;
        }
        self.describe_at = cx.now.ms + INTERVAL_MS + cx.replica.machine.map().pgs.len() as u64 / 4;
        let summary = cx.ask(|namespace, visit| namespace.summary(visit));
        let found = conditions(cx, sources, summary).and_then(|all| {
            Ok(all.since(machines::journal(&cx.replica.machine.proposed())?.said, cx.now.wall.seconds))
        });
        let Ok((changes, said)) = cx.replica.stored(found) else { return };
        let events: Vec<Event> = cx.replica.notes.pending(cx.now.wall.seconds).chain(changes).collect();
        if !events.is_empty() && cx.propose(|txn| machines::record_events(txn, &events, said)).is_ok() {
            cx.replica.notes = Notes::default();
        }
    }
}

fn conditions(cx: &Context<'_>, sources: Sources<'_>, summary: Summary) -> Result<Conditions, StoreError> {
    let stops = summary.stop_warnings.clone();
    let (state, status, mut all) = (
        cx.replica.machine.committed(),
        describe(cx, sources, summary, &mut Default::default()),
        Conditions::default(),
    );
    describe_servers(cx, &status, &machines::metadata_hosts(&state)?, &mut all);
    describe_groups(&status, &mut all);
    let values = settings::values(&state)?;
    let said = machines::journal(&cx.replica.machine.proposed())?.said;
    for setting in SETTINGS {
        if values.is_set(setting) || said.contains_key(&(Kind::Setting.word(), setting.name.to_owned())) {
            all.say(Kind::Setting, setting.name.to_owned(), format!("is {}", values.get(setting)), false);
        }
    }
    for pool in &status.pools {
        let shape = format!(
            "has size {}, min_size {} and {} placement groups",
            pool.size, pool.min_size, pool.pg_num
        );
        all.say(Kind::Setting, format!("pool {}", pool.name), shape, false);
    }
    all.say(Kind::Setting, "the protocol version".into(), format!("is {}", cluster_version(&state)?), false);
    for host in machines::hosts(&state)?.into_keys() {
        all.say(Kind::Machine, format!("the maintenance of {host}"), "has begun", false);
    }
    if let revision @ 1.. = machines::restored_at(&state)? {
        all.say(
            Kind::Repair,
            "the metadata".into(),
            format!("was restored, and goes on at revision {revision}"),
            true,
        );
    }
    for warning in stops {
        let (mount, rest) = warning.split_once(" has ").unwrap_or((&warning, ""));
        all.say(Kind::Mount, format!("the stop of {mount}"), format!("has begun: it has {rest}"), true);
    }
    Ok(all)
}

fn describe_servers(
    cx: &Context<'_>,
    status: &ClusterStatus,
    hosts: &BTreeMap<protocol::MetadataServerId, String>,
    all: &mut Conditions,
) {
    let on = |id| hosts.get(&id).map_or(String::new(), |host| format!(" on {host}"));
    if let zab::Role::Leading { epoch } = cx.replica.role {
        let leader =
            format!("is metadata server {}{}, in epoch {epoch}", status.answered_by, on(status.answered_by));
        all.say(Kind::Election, "the leader".into(), leader, false);
    }
    for server in &status.metadata {
        let subject = format!("metadata server {}", server.id);
        let (state, is_warning) = match (server.role.as_str(), server.votes) {
            ("unreachable", _) => ("is unreachable", true),
            ("looking", _) => {
                all.0.insert((Kind::Metadata.word(), subject), None);
                continue;
            }
            (_, true) => ("votes", false),
            (_, false) => ("observes", false),
        };
        all.say(Kind::Metadata, subject, format!("at {} {state}", server.address), is_warning);
    }
    for (id, info) in &cx.replica.machine.map().data_servers {
        let state = match (&info.failure, info.up) {
            (_, true) => format!("is up (start {})", info.incarnation),
            (Some(why), false) => format!("has failed ({why})"),
            (None, false) => "is down".to_owned(),
        };
        let place = if info.reweight > 0 { "in" } else { "out" };
        all.say(
            Kind::Data,
            format!("data server {id}"),
            format!("on {} {state} and {place}", info.host),
            !info.up,
        );
    }
}

fn describe_groups(status: &ClusterStatus, all: &mut Conditions) {
    let has = |word: &str| status.groups.iter().any(|(state, _)| state.split('+').any(|part| part == word));
    let (predicate, is_warning) = match () {
        () if has("down") => ("are down in part: calls wait", true),
        () if has("undersized") => ("are undersized in part: writes wait", true),
        () if has("recovering") => ("are recovering", false),
        () if has("degraded") => ("are degraded", true),
        () if status.groups.iter().all(|(state, _)| state == "active+clean") => ("are all clean", false),
        () => ("", false),
    };
    let condition =
        (!predicate.is_empty() && !status.groups.is_empty()).then(|| (predicate.to_owned(), is_warning));
    all.0.insert((Kind::Recovery.word(), "placement groups".into()), condition);
    // A new leader counts from zero until the primaries have reported.
    let scrub = status.scrub;
    let found = format!("have found {} wrong replicas, and repaired {}", scrub.found, scrub.repaired);
    all.0.insert((Kind::Repair.word(), "scrubs".into()), (scrub.found > 0).then_some((found, true)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_are_events() {
        let describe = |servers: &[(u32, Option<&str>)]| {
            let condition = |state: &Option<&str>| state.map(|state| (state.to_owned(), false));
            Conditions(
                servers
                    .iter()
                    .map(|(id, state)| (("data".into(), id.to_string()), condition(state)))
                    .collect(),
            )
        };
        let (first, said) = describe(&[(1, Some("up")), (2, Some("up")), (3, Some("up")), (4, Some("up"))])
            .since(Said::new(), 0);
        let (second, said) = describe(&[(1, Some("up")), (2, Some("down")), (3, None)]).since(said, 0);
        let texts: Vec<&str> = second.iter().map(|event| event.text.as_str()).collect();
        assert_eq!((first.len(), texts), (4, vec!["2 down", "4 is removed"]));
        assert_eq!(describe(&[(1, Some("up")), (2, Some("down")), (3, Some("up"))]).since(said, 0).0, []);
    }
}
