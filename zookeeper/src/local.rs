//! Executes the requests that need no leader.

use crate::ConnectionId;
use crate::auth::{self, AuthFailure, Identities};
use crate::codes::{error, event};
use crate::context::Context;
use crate::jute;
use crate::limits::MULTI_READ_BYTES_MAX;
use crate::reply::{self, NO_ZXID};
use crate::request::{Local, OldWatch, Query};
use crate::watches::Kinds;
use protocol::SessionId;
use protocol::znode::{Error, Id, Read, Reading};
use std::net::SocketAddr;

/// The work of looking at one znode, as a number of reply bytes that take about as long.
const LOOKUP_COST: usize = 64;
const TOO_MANY_WATCHES: &str = "it has too many watches, or this server has";

/// One request of a connection, at the host's revision.
pub(crate) struct Execution<'a, 'b> {
    pub(crate) context: &'a mut Context<'b>,
    pub(crate) connection: ConnectionId,
    pub(crate) address: SocketAddr,
    pub(crate) session: SessionId,
    pub(crate) identities: &'a mut Identities,
    /// The work done so far beside writing the reply, in the unit of [`LOOKUP_COST`].
    pub(crate) cost: usize,
}

impl Execution<'_, '_> {
    /// Appends the reply to `out`.
    ///
    /// # Errors
    /// Why the connection must end after that.
    pub(crate) fn run(&mut self, xid: i32, request: Local, out: &mut Vec<u8>) -> Result<(), &'static str> {
        let zxid = self.context.zxid();
        let found = |is_found| if is_found { error::OK } else { error::NO_WATCHER };
        let code = match request {
            Local::Query(query) => match self.query(&query) {
                Ok(reading) => {
                    reply::reading(&mut reply::header(out, xid, zxid, error::OK), query.opcode, &reading);
                    return Ok(());
                }
                Err(code) => code,
            },
            Local::MultiRead(queries) => {
                self.multi_read(&queries, &mut reply::header(out, xid, zxid, error::OK));
                return Ok(());
            }
            Local::AddWatch(path, kinds) => match self.watch(&path, kinds) {
                Ok(()) => {
                    // The Java client expects the code once more, as a body.
                    reply::header(out, xid, zxid, error::OK).int(error::OK);
                    return Ok(());
                }
                Err(code) => code,
            },
            Local::CheckWatches(path, kinds) => {
                found(self.context.shared.watches.contains(self.connection, &path, kinds))
            }
            Local::RemoveWatches(path, kinds) => {
                found(self.context.shared.watches.remove(self.connection, &path, kinds))
            }
            Local::SetWatches(seen, watches) => {
                // Clients ignore an error in this reply, and would miss events without knowing.
                watches.iter().try_for_each(|(watch, path)| self.restore_watch(*watch, path, seen, out))?;
                error::OK
            }
            Local::Auth { scheme, credentials } => {
                let result = self.identities.authenticate(&scheme, &credentials, &self.context.shared.config);
                return auth_reply(out, xid, result.map(|()| None));
            }
            Local::Sasl(token) => {
                let nonce = self.context.shared.random();
                let result = self.identities.sasl_step(&token, nonce, &self.context.shared.config);
                return auth_reply(out, xid, result.map(Some));
            }
            Local::WhoAmI => {
                let mut frame = reply::header(out, xid, zxid, error::OK);
                frame.int(jute::count(self.identities.ids().len()));
                for id in self.identities.ids() {
                    frame.string(&id.scheme).string(auth::user_name(id));
                }
                return Ok(());
            }
            Local::Refused(code) => code,
            Local::Invalid(code) => {
                reply::header(out, xid, zxid, code);
                return Err("it sent a malformed request, or one with an unknown opcode");
            }
        };
        reply::header(out, xid, zxid, code);
        Ok(())
    }

    fn query(&mut self, query: &Query) -> Result<Reading, i32> {
        let result = self.context.host.read(self.session, self.identities.ids(), &query.read);
        self.conclude(query, result)
    }

    /// Sets the watch of a query that has this result.
    pub(crate) fn conclude(&mut self, query: &Query, result: Result<Reading, Error>) -> Result<Reading, i32> {
        // A client that is refused sets no watch, and would never learn that the file is complete.
        let result = match (&query.read, result) {
            (Read::Stat(path) | Read::Data(path), Err(Error::NoAuth))
                if query.sets_watch && self.context.host.is_closed(path) =>
            {
                Err(Error::NoNode)
            }
            (_, result) => result,
        };
        let lookups = match &result {
            Ok(Reading::Descendants(count)) => *count as usize,
            Ok(Reading::Children(names, _) | Reading::Paths(names)) => names.len(),
            Err(Error::TooLarge) => protocol::znode::LISTED_MAX,
            _ => 0,
        };
        self.cost += LOOKUP_COST * (1 + lookups);
        match (&query.read, &result) {
            _ if !query.sets_watch => {}
            (Read::Stat(path), Ok(_) | Err(Error::NoNode)) | (Read::Data(path), Ok(_)) => {
                self.watch(path, Kinds::DATA)?
            }
            (Read::Children(path), Ok(_)) => self.watch(path, Kinds::CHILDREN)?,
            _ => {}
        }
        result.map_err(error::of)
    }

    fn multi_read(&mut self, queries: &[Query], frame: &mut jute::Writer) {
        for query in queries {
            let is_full = frame.written().max(self.cost) >= MULTI_READ_BYTES_MAX;
            match if is_full { Err(error::BAD_ARGUMENTS) } else { self.query(query) } {
                Ok(reading) => {
                    reply::item(frame, query.opcode);
                    reply::reading(frame, query.opcode, &reading);
                }
                Err(code) => reply::failed_item(frame, code),
            }
        }
        reply::end_of_items(frame);
    }

    fn watch(&mut self, path: &str, kinds: Kinds) -> Result<(), i32> {
        let Context { shared, now, .. } = self.context;
        shared.watches.add(self.connection, path, kinds).map_err(|_| {
            shared.warn(self.address, TOO_MANY_WATCHES, *now);
            // Older clients fail on the codes for quotas and throttling.
            error::SYSTEM
        })
    }

    /// Fires a watch of an earlier connection if its znode has changed since zxid `seen`, and sets it otherwise.
    fn restore_watch(
        &mut self,
        watch: OldWatch,
        path: &str,
        seen: i64,
        out: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        self.cost += LOOKUP_COST;
        // As in ZooKeeper, no ACL applies: some clients authenticate only after this request.
        let stat = || match self.context.host.read(self.session, &[Id::superuser()], &Read::Stat(path.into()))
        {
            Ok(Reading::Stat(stat)) => Ok(Some(stat)),
            Err(Error::NoNode) => Ok(None),
            _ => Err("its watches cannot be restored, as the metadata is unreadable"),
        };
        let if_newer = |zxid: u64, kind| (zxid.cast_signed() > seen).then_some(kind);
        let deleted = Some(event::DELETED);
        let (kinds, missed) = match watch {
            OldWatch::Data => {
                (Kinds::DATA, stat()?.map_or(deleted, |stat| if_newer(stat.mzxid, event::DATA_CHANGED)))
            }
            OldWatch::Creation => (Kinds::DATA, stat()?.map(|_| event::CREATED)),
            OldWatch::Children => (
                Kinds::CHILDREN,
                stat()?.map_or(deleted, |stat| if_newer(stat.pzxid, event::CHILDREN_CHANGED)),
            ),
            OldWatch::Persistent => (Kinds::PERSISTENT, None),
            OldWatch::Recursive => (Kinds::RECURSIVE, None),
        };
        match missed {
            Some(kind) => {
                reply::event(out, NO_ZXID, kind, path);
                self.context.shared.traffic.events += 1;
                Ok(())
            }
            None => {
                self.context.shared.watches.add(self.connection, path, kinds).map_err(|_| TOO_MANY_WATCHES)
            }
        }
    }
}

/// Answers an auth request, or a SASL request with its token. The zxid is 0, as these precede setWatches.
fn auth_reply(
    out: &mut Vec<u8>,
    xid: i32,
    result: Result<Option<String>, AuthFailure>,
) -> Result<(), AuthFailure> {
    let mut frame = reply::header(out, xid, 0, if result.is_ok() { error::OK } else { error::AUTH_FAILED });
    if let Some(token) = result? {
        frame.string(&token);
    }
    Ok(())
}
