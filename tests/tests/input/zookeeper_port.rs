//! Whatever a client sends to the ZooKeeper port, through the decoder and a whole connection.

use super::targets::Target;
use protocol::SessionId;
use protocol::znode::forward::{Answer, Receipt, Request};
use protocol::znode::{Acl, Error, Event, EventKind, Failure, Id, Op, Outcome, Read, Reading, Stat};
use zookeeper::codes::opcode;
use zookeeper::jute::{Reader, Writer};
use zookeeper::{Commit, Config, Host, Mode, Server, ServerStatus};

/// Has every znode whose path has an even length.
struct Tree;

impl Host for Tree {
    fn revision(&self) -> u64 {
        9
    }

    fn is_exported(&self) -> bool {
        true
    }

    fn read(&self, _: SessionId, _: &[Id], read: &Read) -> Result<Reading, Error> {
        let stat = Stat::default();
        match read {
            Read::Stat(path) | Read::Data(path) if path.len() % 2 == 1 => Err(Error::NoNode),
            Read::Stat(_) => Ok(Reading::Stat(stat)),
            Read::Data(_) => Ok(Reading::Data(None, stat)),
            Read::Children(_) => Ok(Reading::Children(vec!["a".into()], stat)),
            Read::Acl(_) => Ok(Reading::Acl(Acl::open(), stat)),
            Read::Descendants(_) => Ok(Reading::Descendants(1)),
            _ => Ok(Reading::Paths(Vec::new())),
        }
    }

    fn status(&self) -> ServerStatus {
        ServerStatus { mode: Some(Mode::Leader), ..ServerStatus::default() }
    }
}

type Body = fn(&mut Writer);

pub(crate) fn target() -> Target {
    let read: Body = |w| _ = w.string("/a").bool(true);
    let path: Body = |w| _ = w.string("/a");
    let numbered: Body = |w| _ = w.string("/a").int(1);
    let requests: [(i32, Body); 20] = [
        (opcode::EXISTS, read),
        (opcode::CREATE2, |w| _ = w.string("/a").string("data").acl(&Acl::open()).int(3)),
        (opcode::GET_DATA, read),
        (opcode::CREATE_TTL, |w| _ = w.string("/a/b").buffer(None).acl(&Acl::open()).int(5).long(100)),
        (opcode::GET_CHILDREN2, read),
        (opcode::ADD_WATCH, numbered),
        (opcode::SET_DATA, |w| _ = w.string("/a").string("data").int(-1)),
        (opcode::REMOVE_WATCHES, numbered),
        (opcode::DELETE, numbered),
        (opcode::AUTH, |w| _ = w.int(0).string("digest").string("user:password")),
        (opcode::SET_ACL, |w| _ = w.string("/a").acl(&Acl::open()).int(0)),
        (opcode::GET_ACL, path),
        (opcode::SYNC, path),
        (opcode::GET_EPHEMERALS, path),
        (opcode::WHO_AM_I, |_| ()),
        (opcode::PING, |_| ()),
        (opcode::SET_WATCHES, |w| _ = w.long(3).strings(&["/a"]).strings(&["/bb"]).strings(&["/c"])),
        (opcode::MULTI, |w| {
            _ = w.int(opcode::CHECK).bool(false).int(-1).string("/a").int(1).int(-1).bool(true).int(-1)
        }),
        (opcode::MULTI_READ, |w| {
            _ = w.int(opcode::GET_DATA).bool(false).int(-1).string("/a").bool(true).int(-1).bool(true).int(-1)
        }),
        (opcode::CLOSE, |_| ()),
    ];
    let sasl: [(i32, Body); 2] = [
        (opcode::SASL, |w| _ = w.string("")),
        (opcode::SASL, |w| {
            _ = w.string(r#"username="bob",nonce="1",nc=00000001,cnonce="\"",digest-uri="x",response=0"#)
        }),
    ];
    let stream = |requests: &[(i32, Body)]| {
        let mut bytes = Vec::new();
        Writer::frame(&mut bytes).int(0).long(0).int(10_000).long(0).buffer(Some(&[0; 16])).bool(false);
        for (xid, (code, body)) in (1..).zip(requests) {
            body(Writer::frame(&mut bytes).int(xid).int(*code));
        }
        bytes
    };
    let mut seeds: Vec<_> = requests.windows(4).map(stream).collect();
    seeds.extend([stream(&requests), stream(&sasl), b"stat".to_vec()]);
    Target { name: "ZooKeeper connection", seeds, decode: Box::new(converse), cost: 4, is_checksummed: false }
}

/// Returns whether anything was answered.
fn converse(bytes: &[u8]) -> bool {
    let config = Config { sasl_users: "bob:secret".parse().expect("it is valid"), ..Config::default() };
    let mut server = Server::new(config, [0; 32]);
    server.handle_leader(Some(1), &Tree, 0);
    let id = server.handle_connected(([127, 0, 0, 1], 1).into(), 0).expect("it is the first");
    for piece in bytes.chunks(1 + bytes.len() / 3) {
        server.handle_input(id, piece, 0);
        while server.serve(id, &Tree, 0) || server.has_batch() {
            for (tag, request) in server.poll_batch().into_iter().flat_map(|batch| batch.requests) {
                let mut commit = Commit::default();
                commit.receipt = Some(Receipt { tag, answer: execute(&request, &mut commit.events) });
                server.handle_commit(&commit, &Tree, 0);
            }
        }
    }
    let mut frames = Reader::new(server.output(id));
    let is_word = bytes.iter().take(4).all(u8::is_ascii_lowercase);
    while !is_word && !frames.is_empty() {
        frames.buffer().expect("the output is whole frames");
    }
    let is_answered = !server.output(id).is_empty();
    server.handle_disconnected(id, 0);
    is_answered
}

fn execute(request: &Request, events: &mut Vec<Event>) -> Answer {
    let outcome = |op: &Op| match op {
        Op::Create { path, .. } => {
            events.push(Event::new(EventKind::Created, path.clone()));
            Ok(Outcome::Created(path.clone(), Stat::default()))
        }
        Op::Delete { .. } => Err(Failure { index: 0, error: Error::NotEmpty }),
        Op::Check { .. } => Ok(Outcome::Checked),
        _ => Ok(Outcome::Changed(Stat::default())),
    };
    match request {
        Request::Open { .. } => Answer::Session(SessionId(1)),
        Request::Change { ops, .. } => Answer::Changed(ops.iter().map(outcome).collect()),
        Request::Close(_) => Answer::Closed,
        _ => Answer::Expired,
    }
}
