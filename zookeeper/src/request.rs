//! Decodes what clients send. As in ZooKeeper, bytes that follow a complete request are ignored.

use crate::codes::{error, opcode};
use crate::jute::{Malformed, Reader};
use crate::watches::Kinds;
use bytes::Bytes;
use protocol::SessionId;
use protocol::znode::forward::Password;
use protocol::znode::{Lifetime, Op, Read};

/// Larger changes might not fit into a frame between servers.
const FORWARDABLE_BYTES_MAX: usize = 6 << 20;

/// The first frame of a connection.
#[derive(Debug)]
pub(crate) struct Handshake {
    pub(crate) last_zxid: i64,
    pub(crate) timeout_ms: i32,
    /// The session to resume. The password is `None` if it has the wrong length.
    pub(crate) resume: Option<(SessionId, Option<Password>)>,
    /// Clients before 3.4 neither send nor expect the flag.
    pub(crate) has_read_only_flag: bool,
}

impl Handshake {
    pub(crate) fn decode(body: &[u8]) -> Result<Self, Malformed> {
        let mut fields = Reader::new(body);
        let _protocol_version = fields.int()?;
        let (last_zxid, timeout_ms, session) = (fields.long()?, fields.int()?, fields.long()?);
        let password = fields.buffer()?.and_then(|password| password.try_into().ok());
        let resume = (session != 0).then_some((SessionId(session.cast_unsigned()), password));
        Ok(Self { last_zxid, timeout_ms, resume, has_read_only_flag: !fields.is_empty() })
    }
}

/// Any later frame.
#[derive(Debug)]
pub(crate) enum Request {
    Ping,
    /// This server answers it.
    Local(Local),
    /// The leader executes it. The last field is the frame.
    Write(Vec<Op>, Layout, Box<[u8]>),
}

#[derive(Debug)]
pub(crate) enum Local {
    Query(Query),
    MultiRead(Vec<Query>),
    AddWatch(String, Kinds),
    CheckWatches(String, Kinds),
    RemoveWatches(String, Kinds),
    /// Watches of an earlier connection, and the last zxid that the client saw.
    SetWatches(i64, Vec<(OldWatch, String)>),
    Auth {
        scheme: String,
        credentials: Vec<u8>,
    },
    Sasl(Vec<u8>),
    WhoAmI,
    /// Answered with this error.
    Refused(i32),
    /// Answered with this error, which ends the connection.
    Invalid(i32),
}

#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) opcode: i32,
    pub(crate) read: Read,
    pub(crate) sets_watch: bool,
}

/// The lists of a setWatches request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OldWatch {
    Data,
    Creation,
    Children,
    Persistent,
    Recursive,
}

/// What the reply to a write needs to know of its request.
#[derive(Debug)]
pub(crate) enum Layout {
    /// The opcode.
    Single(i32),
    /// The items' opcodes.
    Multi(Vec<i32>),
    /// The path.
    Sync(String),
    Close,
}

impl Request {
    /// The xid and the request. A malformed body is [`Local::Invalid`], so that it is answered in its turn.
    pub(crate) fn decode(frame: &[u8]) -> Result<(i32, Self), Malformed> {
        let mut fields = Reader::new(frame);
        let (xid, code) = (fields.int()?, fields.int()?);
        let request = match body(code, &mut fields) {
            // Text that is not UTF-8 has grown.
            Ok(Self::Write(ops, ..)) if ops.iter().map(Op::bytes).sum::<usize>() > FORWARDABLE_BYTES_MAX => {
                Self::Local(Local::Refused(error::BAD_ARGUMENTS))
            }
            Ok(Self::Write(ops, layout, _)) => Self::Write(ops, layout, frame.into()),
            request => request.unwrap_or(Self::Local(Local::Invalid(error::MARSHALLING))),
        };
        Ok((xid, request))
    }

    /// Whether the connection ends with its reply.
    pub(crate) fn is_last(&self) -> bool {
        matches!(self, Self::Write(_, Layout::Close, _) | Self::Local(Local::Invalid(_)))
    }
}

impl Local {
    /// Whether later writes must wait for it: it may change the identities, or end the connection.
    pub(crate) fn is_barrier(&self) -> bool {
        matches!(self, Self::Auth { .. } | Self::Sasl(_) | Self::SetWatches(..) | Self::Invalid(_))
    }
}

fn body(code: i32, fields: &mut Reader) -> Result<Request, Malformed> {
    if let Some(op) = change(code, fields)? {
        return Ok(Request::Write(vec![op], Layout::Single(code), Box::default()));
    }
    if let Some(query) = query(code, fields)? {
        return Ok(Request::Local(Local::Query(query)));
    }
    Ok(match code {
        opcode::PING => Request::Ping,
        opcode::CLOSE => Request::Write(Vec::new(), Layout::Close, Box::default()),
        opcode::SYNC => Request::Write(Vec::new(), Layout::Sync(fields.string()?), Box::default()),
        opcode::MULTI => {
            let item = |code, fields: &mut Reader| match code {
                opcode::SET_ACL => Ok(None),
                _ => Ok(change(code, fields)?.map(|op| (op, code))),
            };
            let (ops, codes) = items(fields, item)?.into_iter().unzip();
            Request::Write(ops, Layout::Multi(codes), Box::default())
        }
        _ => Request::Local(local(code, fields)?),
    })
}

fn local(code: i32, fields: &mut Reader) -> Result<Local, Malformed> {
    let owned = |bytes: Option<&[u8]>| bytes.unwrap_or_default().to_vec();
    Ok(match code {
        opcode::MULTI_READ => Local::MultiRead(items(fields, |code, fields| match code {
            opcode::GET_DATA | opcode::GET_CHILDREN => query(code, fields),
            _ => Ok(None),
        })?),
        opcode::ADD_WATCH => match (fields.string()?, fields.int()?) {
            (path, 0) => Local::AddWatch(path, Kinds::PERSISTENT),
            (path, 1) => Local::AddWatch(path, Kinds::RECURSIVE),
            _ => Local::Refused(error::BAD_ARGUMENTS),
        },
        opcode::CHECK_WATCHES | opcode::REMOVE_WATCHES => {
            match (fields.string()?, watcher_type(fields.int()?)) {
                (path, Some(kinds)) if code == opcode::CHECK_WATCHES => Local::CheckWatches(path, kinds),
                (path, Some(kinds)) => Local::RemoveWatches(path, kinds),
                (_, None) => Local::Refused(error::BAD_ARGUMENTS),
            }
        }
        opcode::SET_WATCHES | opcode::SET_WATCHES2 => {
            use OldWatch::{Children, Creation, Data, Persistent, Recursive};
            let lists = [Data, Creation, Children, Persistent, Recursive];
            let (zxid, mut watches) = (fields.long()?, Vec::new());
            for list in lists.into_iter().take(if code == opcode::SET_WATCHES { 3 } else { 5 }) {
                watches.append(&mut fields.list(|fields| Ok((list, fields.string()?)))?);
            }
            Local::SetWatches(zxid, watches)
        }
        opcode::AUTH => {
            let _unused_type = fields.int()?;
            Local::Auth { scheme: fields.string()?, credentials: owned(fields.buffer()?) }
        }
        opcode::SASL => Local::Sasl(owned(fields.buffer()?)),
        opcode::WHO_AM_I => Local::WhoAmI,
        opcode::RECONFIG => Local::Refused(error::RECONFIG_DISABLED),
        _ => Local::Invalid(error::UNIMPLEMENTED),
    })
}

fn watcher_type(number: i32) -> Option<Kinds> {
    Some(match number {
        1 => Kinds::CHILDREN,
        2 => Kinds::DATA,
        3 => Kinds::ANY,
        4 => Kinds::PERSISTENT,
        5 => Kinds::RECURSIVE,
        _ => return None,
    })
}

/// The items of a multi. `item` returns `None` for an opcode that is not allowed.
fn items<T>(
    fields: &mut Reader,
    item: impl Fn(i32, &mut Reader) -> Result<Option<T>, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let mut items = Vec::new();
    loop {
        let (code, is_done, _error) = (fields.int()?, fields.bool()?, fields.int()?);
        if is_done {
            return Ok(items);
        }
        items.push(item(code, fields)?.ok_or(Malformed)?);
    }
}

fn query(code: i32, fields: &mut Reader) -> Result<Option<Query>, Malformed> {
    let (read, has_watch_flag): (fn(String) -> Read, _) = match code {
        opcode::EXISTS => (Read::Stat, true),
        opcode::GET_DATA => (Read::Data, true),
        opcode::GET_CHILDREN | opcode::GET_CHILDREN2 => (Read::Children, true),
        opcode::GET_ACL => (Read::Acl, false),
        opcode::GET_ALL_CHILDREN_NUMBER => (Read::Descendants, false),
        opcode::GET_EPHEMERALS => (Read::Ephemerals, false),
        _ => return Ok(None),
    };
    Ok(Some(Query {
        opcode: code,
        read: read(fields.string()?),
        sets_watch: has_watch_flag && fields.bool()?,
    }))
}

fn change(code: i32, fields: &mut Reader) -> Result<Option<Op>, Malformed> {
    let data = |fields: &mut Reader| fields.buffer().map(|data| data.map(Bytes::copy_from_slice));
    Ok(Some(match code {
        opcode::CREATE | opcode::CREATE2 | opcode::CREATE_CONTAINER | opcode::CREATE_TTL => {
            let (path, data, acl, mode) = (fields.string()?, data(fields)?, fields.acl()?, fields.int()?);
            let ttl = if code == opcode::CREATE_TTL { fields.long()? } else { -1 };
            let lifetime = match (mode, u64::try_from(ttl)) {
                (0 | 2 | 4, _) if code == opcode::CREATE_CONTAINER => Lifetime::Container,
                (0 | 2, Err(_)) => Lifetime::Persistent,
                (1 | 3, Err(_)) => Lifetime::Ephemeral,
                (4, Err(_)) => Lifetime::Container,
                (5 | 6, Ok(ttl)) => Lifetime::Ttl(ttl),
                // The leader refuses this as a bad argument, in its turn among the items of a multi.
                _ => Lifetime::Ttl(0),
            };
            Op::Create { path, data, acl, lifetime, is_sequential: matches!(mode, 2 | 3 | 6) }
        }
        opcode::DELETE => Op::Delete { path: fields.string()?, version: fields.int()? },
        opcode::SET_DATA => {
            Op::SetData { path: fields.string()?, data: data(fields)?, version: fields.int()? }
        }
        opcode::SET_ACL => Op::SetAcl { path: fields.string()?, acl: fields.acl()?, version: fields.int()? },
        opcode::CHECK => Op::Check { path: fields.string()?, version: fields.int()? },
        _ => return Ok(None),
    }))
}
