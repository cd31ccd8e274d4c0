//! Checks everything that a client receives.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use protocol::SessionId;
use zookeeper::codes::{error, event, xid};
use zookeeper::jute::Reader;

use super::client::{Client, Sent};
use super::history::History;
use super::{COUNTER, MEMBERS};
use crate::sim::world::World;

/// A violated invariant, or a malformed frame.
type Verdict = Result<(), Box<dyn Error>>;

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(violation().into()) }
}

/// The value that `changes` had at `zxid`.
fn at<T>(changes: &BTreeMap<u64, T>, zxid: u64) -> Option<&T> {
    changes.range(..=zxid).next_back().map(|(_, value)| value)
}

impl Client {
    pub(super) fn receive(
        &mut self,
        socket: u64,
        bytes: Option<Vec<u8>>,
        world: &mut World,
    ) -> Result<(), String> {
        let Some(connection) = self.connection.as_mut().filter(|current| current.socket == socket) else {
            return Ok(());
        };
        let Some(bytes) = bytes else {
            self.disconnect(world);
            return Ok(());
        };
        connection.heard_at = world.time;
        connection.input.extend(bytes);
        while let Some(connection) = &mut self.connection
            && let Ok(Some(frame)) =
                Reader::new(&connection.input).buffer().map(|frame| frame.map(<[u8]>::to_vec))
        {
            connection.input.drain(..4 + frame.len());
            let mut fields = Reader::new(&frame);
            let verdict = if connection.is_established {
                self.frame(&mut fields, world)
            } else {
                self.handshake(&mut fields, world)
            };
            verdict
                .and_then(|()| ensure(fields.is_empty(), || "a frame is too long".into()))
                .map_err(|e| e.to_string())?;
        }
        Ok(())
    }

    fn handshake(&mut self, fields: &mut Reader, world: &mut World) -> Verdict {
        let (_version, timeout_ms, session) =
            (fields.int()?, fields.int()?, SessionId(fields.long()? as u64));
        let password = fields.buffer()?.unwrap_or_default().to_vec();
        if timeout_ms == 0 {
            return self.session_ended(world);
        }
        ensure(self.session.as_ref().is_none_or(|own| *own == (session, password.clone())), || {
            "the session changed".into()
        })?;
        let (connection, history) =
            (self.connection.as_mut().ok_or("no connection")?, &mut world.zookeeper.history);
        connection.is_established = true;
        history.counts.resumed += u64::from(self.session.is_some());
        if !self.is_closing && !history.ended.contains_key(&session) {
            // The leader's clock may be 1 % fast.
            history.promised.insert(session, connection.opened_at + self.timeout_ms * 98 / 100);
        }
        self.session = Some((session, password));
        self.begin(session, world);
        Ok(())
    }

    /// The server says that the session has ended.
    fn session_ended(&mut self, world: &mut World) -> Verdict {
        let (session, _) = self.session.take().ok_or("a new session is said to have expired")?;
        ensure(world.zookeeper.history.ended.contains_key(&session), || {
            format!("session {session} has not ended")
        })?;
        (self.is_closing, self.counter_watch, self.members_watch) = (false, None, None);
        self.disconnect(world);
        Ok(())
    }

    fn frame(&mut self, fields: &mut Reader, world: &mut World) -> Verdict {
        let (id, zxid, code) = (fields.int()?, fields.long()?, fields.int()?);
        world.mix(zxid as u64);
        match id {
            xid::EVENT => return self.event(zxid, fields, &mut world.zookeeper.history),
            xid::PING if zxid < 0 => return Ok(()),
            xid::PING => return self.advance(zxid as u64, &world.zookeeper.history),
            _ => {}
        }
        let connection = self.connection.as_mut().ok_or("no connection")?;
        let (socket, (expected, sent)) =
            (connection.socket, connection.pending.pop_front().ok_or("a reply without a request")?);
        world.log(|| format!("ZooKeeper reply over {socket} to {sent:?}: zxid {zxid}, error {code}"));
        ensure(id == expected, || format!("the reply to {id} came before that to {expected}"))?;
        let history = &mut world.zookeeper.history;
        history.counts.replies += 1;
        if code == error::SESSION_EXPIRED || matches!(sent, Sent::Close) {
            return self.session_ended(world);
        }
        self.advance(zxid as u64, history)?;
        self.reply(sent, zxid as u64, code, fields, history)
    }

    /// The server has shown the state at `zxid`.
    fn advance(&mut self, zxid: u64, history: &History) -> Verdict {
        ensure(zxid >= self.last_zxid, || format!("zxid {zxid} follows {}", self.last_zxid))?;
        self.last_zxid = zxid;
        let ended = self.session.as_ref().and_then(|(session, _)| history.ended.get(session));
        ensure(ended.is_none_or(|ended| zxid < *ended), || {
            format!("a session that has ended is served at {zxid}")
        })?;
        let counter = self
            .counter_watch
            .and_then(|set| history.counter.range(set + 1..).next().map(|change| *change.0));
        let members = self
            .members_watch
            .and_then(|set| history.members.range(set + 1..).next().map(|change| *change.0));
        let missed = counter.into_iter().chain(members).find(|change| *change <= zxid);
        ensure(missed.is_none(), || format!("a reply at {zxid} came before the event of revision {missed:?}"))
    }

    fn event(&mut self, zxid: i64, fields: &mut Reader, history: &mut History) -> Verdict {
        let (kind, _state, path) = (fields.int()?, fields.int()?, fields.string()?);
        let (set, changed) = match (kind, path.as_str()) {
            (event::DATA_CHANGED, COUNTER) => (self.counter_watch.take(), history.counter.keys().next_back()),
            (event::CHILDREN_CHANGED, MEMBERS) => {
                (self.members_watch.take(), history.members.keys().next_back())
            }
            _ => (None, None),
        };
        let is_due = set.zip(changed).is_some_and(|(set, changed)| *changed > set);
        history.counts.events += 1;
        history.counts.missed_events += u64::from(zxid < 0);
        ensure(is_due, || format!("event {kind} of {path} came without a watch or without a change"))
    }

    fn reply(
        &mut self,
        sent: Sent,
        zxid: u64,
        code: i32,
        fields: &mut Reader,
        history: &mut History,
    ) -> Verdict {
        match (sent, code) {
            (Sent::Create, error::NODE_EXISTS) | (Sent::SetWatches, error::OK) => {}
            (Sent::Create | Sent::Sync, error::OK) => _ = fields.string()?,
            (Sent::SetOwn(value), error::OK) => {
                ensure(fields.stat()?.mzxid == zxid, || "a write's reply is not of its own revision".into())?;
                self.own_values = BTreeSet::from([value]);
                self.completed += 1;
            }
            (Sent::GetOwn, error::OK) => {
                let (value, _) = (fields.string()?.parse::<u64>()?, fields.stat()?);
                ensure(self.own_values.contains(&value), || {
                    format!("the client's own znode reads as {value}")
                })?;
                self.own_values = BTreeSet::from([value]);
            }
            (Sent::GetCounter { at_least }, error::OK) => {
                let (value, version) = (fields.string()?.parse::<i32>()?, fields.stat()?.version);
                let is_right =
                    value == version && version >= at_least && at(&history.counter, zxid) == Some(&version);
                ensure(is_right, || {
                    format!("the counter reads as {value}, version {version}, at {zxid} for {sent:?}")
                })?;
                self.counter_version = Some(version);
                self.counter_watch.get_or_insert(zxid);
            }
            (Sent::Increment { version }, error::OK) => {
                let is_first =
                    fields.stat()?.version == version + 1 && history.acknowledged.insert(version + 1);
                history.counts.increments += 1;
                ensure(is_first, || format!("version {version} of the counter was replaced twice"))?;
            }
            (Sent::Increment { version }, error::BAD_VERSION) => {
                ensure(at(&history.counter, zxid) != Some(&version), || {
                    format!("the current version {version} was refused")
                })?;
            }
            (Sent::GetMembers, error::OK) => {
                let mut names = fields.list(Reader::string)?;
                names.sort();
                let has_own =
                    self.session.as_ref().is_some_and(|(session, _)| names.contains(&session.to_string()));
                ensure(has_own && at(&history.members, zxid) == Some(&names), || {
                    format!("the members at {zxid} are not {names:?}")
                })?;
                self.members_watch.get_or_insert(zxid);
            }
            _ => return Err(format!("{sent:?} failed with {code}").into()),
        }
        Ok(())
    }
}
