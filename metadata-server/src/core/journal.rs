//! The journal of events, for `zabfs events`.
//!
//! Most events are changes of a *condition*. The leader describes all conditions now and then, and records those that differ from
//! what the journal has last said. That is stored with the events, so a new leader misses no lasting change. Other events are noted
//! when their transaction is proposed, and recorded after it; a leader that dies in between loses the note.

use super::flow::{Flow, Next, Step};
use super::{Core, Turn};
use crate::cluster::machines;
use crate::cluster::settings::{cluster_version, values};
use crate::state::layers::{Disk, StoreError};
use crate::state::prep::PrepError;
use crate::state::record::SessionKind;
use crate::tree::files::Prep;
use crate::tree::sessions;
use protocol::SessionId;
use protocol::fleet::Event;
use protocol::meta::{ClusterStatus, MetaError};
use protocol::settings::SETTINGS;
use protocol::version::FLEET;
use std::collections::BTreeMap;

/// Milliseconds between two descriptions. A large cluster gets one more for every four placement groups.
const INTERVAL_MS: u64 = 1000;
/// Most notes between two transactions. Further ones are counted.
const NOTES_MAX: usize = 256;
/// Longest text of an event, in bytes.
const TEXT_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Access,
    Data,
    Election,
    Eviction,
    Machine,
    Metadata,
    Mount,
    Recovery,
    Repair,
    Setting,
}

impl Kind {
    fn word(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// What a leader has still to record.
#[derive(Debug, Default)]
pub(super) struct Notes {
    events: Vec<Event>,
    dropped: u64,
    describe_at: u64,
}

impl Notes {
    pub(super) fn add(&mut self, time: i64, kind: Kind, text: &str) {
        match self.events.len() < NOTES_MAX {
            true => self.events.push(event(
                time,
                &kind.word(),
                matches!(kind, Kind::Eviction | Kind::Repair),
                text,
            )),
            false => self.dropped += 1,
        }
    }
}

fn event(time: i64, kind: &str, is_warning: bool, text: &str) -> Event {
    let mut event = Event::default();
    (event.time, event.kind, event.is_warning) = (time, kind.to_owned(), is_warning);
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].clone_into(&mut event.text);
    event
}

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

impl<D: Disk, T> Core<D, T> {
    /// Has this core keep the journal of events while it leads. Without this call it records none.
    pub fn keep_journal(&mut self) {
        self.keeps_journal = true;
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn note(&mut self, kind: Kind, text: impl AsRef<str>) {
        self.core.leader.notes.add(self.now.wall.seconds, kind, text.as_ref());
    }

    /// As [`change`](Self::change), with an event unless it is refused.
    pub(super) fn change_and_note<V>(
        &mut self,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
        event: impl FnOnce(&V) -> (Kind, String),
        then: impl FnOnce(V) -> Step,
    ) -> Flow {
        let (zxid, result) = self.propose(decide);
        if let Ok((kind, text)) = result.as_ref().map(event) {
            self.note(kind, text);
        }
        Ok(Next::Applied(zxid, result.map_or_else(|error| Step::Say(Err(error)), then)))
    }

    /// Ends and fences a session. That of a client gets an event.
    pub(super) fn end_session_and_note(&mut self, id: SessionId, why: &str) -> Result<(), MetaError> {
        self.propose_for(Some(id), |prep| sessions::end_session(prep, id, true)).1?;
        let session = self.core.leader.clocks.get(&id).map(|clock| &clock.session);
        if let Some(info) = session.filter(|one| one.kind == SessionKind::Client).map(|one| &one.info) {
            let text = format!("session {id} ({} on {}) has ended: {why}", info.mountpoint, info.host);
            self.note(Kind::Eviction, text);
        }
        Ok(())
    }

    /// The leader's periodic work. What is refused is tried again.
    pub(super) fn tend_journal(&mut self) {
        let notes = &self.core.leader.notes;
        if !self.core.keeps_journal || !self.core.machine.is_formed() || self.now.ms < notes.describe_at {
            return;
        }
        self.core.leader.notes.describe_at =
            self.now.ms + INTERVAL_MS + self.core.machine.map().pgs.len() as u64 / 4;
        let read = || -> Result<_, StoreError> {
            let state = self.core.machine.proposed();
            if cluster_version(&state)? < FLEET {
                return Ok(None);
            }
            Ok(Some(self.conditions()?.since(machines::journal(&state)?.said, self.now.wall.seconds)))
        };
        let found = read();
        let Ok(Some((changes, said))) = self.core.stored(found) else { return };
        let notes = &self.core.leader.notes;
        let dropped = (notes.dropped > 0).then(|| {
            event(
                self.now.wall.seconds,
                "journal",
                true,
                &format!("{} further events were not recorded", notes.dropped),
            )
        });
        let events: Vec<Event> = notes.events.iter().cloned().chain(dropped).chain(changes).collect();
        if !events.is_empty() && self.propose(|prep| machines::record_events(prep, &events, said)).1.is_ok() {
            let notes = &mut self.core.leader.notes;
            (notes.events, notes.dropped) = (Vec::new(), 0);
        }
    }

    fn conditions(&self) -> Result<Conditions, StoreError> {
        let (state, status, mut all) = (self.core.machine.committed(), self.status(), Conditions::default());
        self.describe_servers(&status, &machines::metadata_hosts(&state)?, &mut all);
        describe_groups(&status, &mut all);
        let values = values::values(&state)?;
        let said = machines::journal(&self.core.machine.proposed())?.said;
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
        all.say(
            Kind::Setting,
            "the protocol version".into(),
            format!("is {}", cluster_version(&state)?),
            false,
        );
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
        for warning in self.stop_warnings() {
            let (mount, rest) = warning.split_once(" has ").unwrap_or((&warning, ""));
            all.say(Kind::Mount, format!("the stop of {mount}"), format!("has begun: it has {rest}"), true);
        }
        Ok(all)
    }

    fn describe_servers(
        &self,
        status: &ClusterStatus,
        hosts: &BTreeMap<protocol::MetadataServerId, String>,
        all: &mut Conditions,
    ) {
        let on = |id| hosts.get(&id).map_or(String::new(), |host| format!(" on {host}"));
        if let zab::Role::Leading { epoch } = self.core.role {
            let leader = format!(
                "is metadata server {}{}, in epoch {epoch}",
                status.answered_by,
                on(status.answered_by)
            );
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
        for (id, info) in &self.core.machine.map().data_servers {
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
