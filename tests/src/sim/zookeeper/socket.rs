//! TCP connections: ordered bytes in arbitrary pieces, until the connection breaks.

use zab::PeerId;

use super::Event;
use crate::sim::world::{Happening, World};

pub(super) struct Socket {
    pub(super) client: u32,
    pub(super) server: PeerId,
    /// Of the server, when the client connected.
    pub(super) incarnation: u64,
    /// When the last bytes of each direction arrive.
    busy_until: [u64; 2],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    ToServer,
    ToClient,
}

impl World {
    pub(super) fn open_socket(&mut self, client: u32, server: PeerId) -> u64 {
        let (id, incarnation) = (self.zookeeper.new_id(), self.server(server).incarnation);
        self.zookeeper.sockets.insert(id, Socket { client, server, incarnation, busy_until: [0; 2] });
        id
    }

    pub(super) fn write_socket(&mut self, id: u64, direction: Direction, mut bytes: Vec<u8>) {
        if self.rng.chance(100) {
            let rest = bytes.split_off(self.rng.below(bytes.len() as u64) as usize);
            self.transmit(id, direction, Some(std::mem::replace(&mut bytes, rest)));
        }
        self.transmit(id, direction, Some(bytes));
    }

    /// The other side gets what is on its way, and then the end.
    pub(super) fn close_socket(&mut self, id: u64, direction: Direction) {
        self.transmit(id, direction, None);
    }

    fn transmit(&mut self, id: u64, direction: Direction, bytes: Option<Vec<u8>>) {
        let Some(socket) = self.zookeeper.sockets.get_mut(&id) else { return };
        let (client, server, weather) = (socket.client, socket.server, self.network.weather);
        if !self.network.reaches(client, server) || self.rng.chance(weather.loss / 4) {
            return self.break_socket(id);
        }
        let arrival = &mut socket.busy_until[direction as usize];
        *arrival = (self.time + 1 + self.rng.below(weather.delay_max_ms)).max(*arrival);
        let at = *arrival;
        let event = match direction {
            Direction::ToServer => Event::ToServer { server, socket: id, bytes },
            Direction::ToClient => Event::ToClient { client, socket: id, bytes },
        };
        self.schedule(at, Happening::ZooKeeper(event));
    }

    /// Nothing more is sent. Each side learns of it some time after the last bytes that are on their way.
    pub(super) fn break_socket(&mut self, id: u64) {
        let Some(Socket { client, server, busy_until, .. }) = self.zookeeper.sockets.remove(&id) else {
            return;
        };
        let ends = [
            Event::ToServer { server, socket: id, bytes: None },
            Event::ToClient { client, socket: id, bytes: None },
        ];
        for (end, busy_until) in ends.into_iter().zip(busy_until) {
            let longest = self.rng.pick(&[10, 500, 8_000]);
            let at = busy_until.max(self.time) + self.rng.between(1, longest);
            self.schedule(at, Happening::ZooKeeper(end));
        }
    }
}
