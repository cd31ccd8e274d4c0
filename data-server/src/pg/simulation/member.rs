//! One member by itself, and what it is sent: for rules that others hide in every world.

use bytes::Bytes;
use protocol::data::{DataRequest, ObjectContext};
use protocol::map::{Member, PgConfig};
use protocol::replication::{GroupObject, PeerMessage, Position, StreamBody};
use protocol::{DataServerId, InodeId, MapEpoch, ObjectId, StoreUuid};

use super::reads::ANY;
use super::store::SimStore;
use super::world::{CHUNK, PG};
use crate::pg::{Context, GroupView, Me, Output, Replica, RequestToken, Settings, Tick};

const PRIMARY: DataServerId = DataServerId(1);
pub(super) const VERSION: u64 = 5;
pub(super) const OBJECT: GroupObject = GroupObject { inode: InodeId(50), chunk: 0 };

fn config(version: u64) -> PgConfig {
    let member =
        |id| Member { server: DataServerId(id), store: StoreUuid(2), incarnation: 1, uncertain: false };
    let (primary, in_sync) = (Some(PRIMARY), vec![member(1), member(2)]);
    PgConfig { version, primary, in_sync, activated: true, pg_num: 1, ..PgConfig::default() }
}

pub(super) fn hello(version: u64, link: u64) -> PeerMessage {
    let (floor, head) = Default::default();
    PeerMessage::Hello { config: config(version), link, floor, head, runs: Vec::new() }
}

pub(super) struct Alone {
    pub(super) replica: Replica,
    pub(super) store: SimStore,
}

impl Alone {
    pub(super) fn new() -> Self {
        let (me, mut store) =
            (Me { server: DataServerId(2), store: StoreUuid(2), incarnation: 1 }, SimStore::default());
        let replica = Replica::load(PG, me, Settings::default(), &mut store).expect("an empty store");
        let mut alone = Self { replica, store };
        let view = GroupView { config: config(VERSION), ..GroupView::default() };
        alone.step(|replica, cx| replica.handle_view(cx, view));
        alone
    }

    fn step(&mut self, event: impl FnOnce(&mut Replica, &mut Context<'_>)) -> Vec<Output> {
        event(
            &mut self.replica,
            &mut Context { now: Tick(0), unix_s: 0, lease_until: Tick(1000), store: &mut self.store },
        );
        std::iter::from_fn(|| self.replica.poll_output()).collect()
    }

    pub(super) fn takes(&mut self, message: PeerMessage) -> bool {
        self.takes_with(message, Bytes::new())
    }

    pub(super) fn takes_with(&mut self, message: PeerMessage, payload: Bytes) -> bool {
        let said = self.step(|replica, cx| replica.handle_message(cx, PRIMARY, message, payload));
        !said.iter().any(|output| matches!(output, Output::Send { message: PeerMessage::Refused { .. }, .. }))
    }

    fn answers_a_read(&mut self) -> bool {
        let context = ObjectContext {
            object: ObjectId { pool: PG.pool, inode: OBJECT.inode, chunk: OBJECT.chunk },
            pg_num: 1,
            chunk_size: CHUNK,
            truncations: Vec::new(),
            fence: MapEpoch(0),
            ticket: Default::default(),
        };
        let read =
            DataRequest::Read { context, offset: 0, length: 8, floor: Some(ANY), near: false, lease: false };
        let said = self.step(|replica, cx| {
            replica.handle_request(cx, RequestToken(1), (read, None), Bytes::new(), None)
        });
        said.iter().any(|output| matches!(output, Output::Reply { response: Ok(_), .. }))
    }
}

fn give_up(version: u64) -> PeerMessage {
    PeerMessage::Stream { version, link: 1, index: 1, committed: 0, body: StreamBody::GiveUp(OBJECT) }
}

#[test]
fn a_member_that_lacks_an_object_answers_no_read() {
    let mut member = Alone::new();
    assert!(member.takes(hello(VERSION, 1)));
    assert!(member.takes(PeerMessage::Committed { version: VERSION, link: 1, upto: 0 }));
    assert!(member.answers_a_read());
    assert!(member.takes(give_up(VERSION)));
    assert!(!member.answers_a_read());
}

#[test]
fn a_member_obeys_nobody_under_an_older_configuration() {
    let mut member = Alone::new();
    assert!(!member.takes(hello(VERSION - 1, 1)));
    assert!(member.takes(hello(VERSION, 1)));
    assert!(!member.takes(give_up(VERSION - 1)));
    assert!(member.replica.is_complete() && member.replica.position() == Position::default());
}
