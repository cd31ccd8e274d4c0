//! The leader serves the znode calls of the client library.

use crate::core::flow::{Flow, Next, Step};
use crate::core::{Action, ClientId, Turn};
use crate::state::layers::Disk;
use crate::tree::znode::{self, event_page};
use protocol::call::{Notice, QueueTicket, Reply};
use protocol::meta::MetaError;
use protocol::monitor;
use protocol::znode::{DATA_BYTES_MAX, Error, Id, Read, Reading, export};
use zookeeper::Host;

/// A server's figures count for this long, in milliseconds.
const REPORT_LIFETIME_MS: u64 = 3_000;

impl<D: Disk, T> Turn<'_, D, T> {
    /// Once a read of committed state is linearizable.
    pub(crate) fn read_znode(&mut self, client: ClientId, read: &Read) -> Flow {
        let session = self.session(client)?;
        let reading = self.core.znode_host(self.quorum).read(session, &[Id::superuser()], read);
        let reading = reading.and_then(|reading| match &reading {
            // The reply has to fit a frame.
            Reading::Children(names, _) | Reading::Paths(names)
                if names.iter().map(|name| name.len() + 2).sum::<usize>() > DATA_BYTES_MAX =>
            {
                Err(Error::TooLarge)
            }
            _ => Ok(reading),
        });
        Ok(Next::Answer(Reply::ZnodeRead(reading, self.revision().0)))
    }

    /// Likewise.
    pub(crate) fn read_events(&mut self, client: ClientId, after: Option<u64>) -> Flow {
        let page = event_page(
            &self.core.machine.committed(),
            self.core.machine.event_log(),
            self.revision().0,
            after,
        );
        let page = self.core.stored(page)?;
        if page.as_ref().is_ok_and(|page| page.is_last) && self.core.clients.contains_key(&client) {
            self.core.leader.znodes.watchers.insert(client);
        }
        Ok(Next::Answer(Reply::ZnodeEvents(page)))
    }

    /// The transaction that was just applied has events.
    pub(crate) fn announce_events(&mut self) {
        let watchers = std::mem::take(&mut self.core.leader.znodes.watchers);
        self.core.outputs.extend(
            watchers.into_iter().map(|client| Action::Notice { client, notice: Notice::ZnodeEvents }),
        );
    }

    pub(crate) fn export(
        &mut self,
        client: ClientId,
        step: &export::Step,
        ticket: Option<QueueTicket>,
    ) -> Flow {
        let session = self.session(client)?;
        if *step == export::Step::Show {
            return self.confirm_read(client, Step::ShowExport);
        }
        // Changes that a mount has acknowledged below the directory might break the export's rules.
        if matches!(step, export::Step::Begin(_)) && !self.end_write_behind()? {
            return Err(MetaError::Busy);
        }
        let (zxid, export) = self.propose(|prep| znode::change_export(prep, step));
        let step = match (self.queue_or_leave(session, ticket, export.as_ref().err()), export) {
            (Some(queued), _) => Step::Answer(queued),
            (None, Ok(export)) => Step::Answer(Reply::Export(export)),
            (None, Err(error)) => Step::Say(Err(error)),
        };
        Ok(Next::Applied(zxid, step))
    }

    /// The sessions, and what the servers have reported lately.
    pub(crate) fn zookeeper_overview(&mut self) -> Result<Option<monitor::ZooKeeper>, MetaError> {
        let export = znode::export(&self.core.machine.committed());
        let (mut overview, now) = (monitor::ZooKeeper::default(), self.now.ms);
        self.core.leader.znodes.figures.retain(|_, (at, _)| now <= *at + REPORT_LIFETIME_MS);
        let figures = self.core.leader.znodes.figures.iter();
        overview.servers = figures.map(|(server, (_, figures))| (*server, figures.clone())).collect();
        overview.sessions = self.core.zookeeper_sessions();
        Ok(self.core.stored(export)?.map(|_| overview))
    }

    pub(crate) fn show_export(&mut self) -> Flow {
        let export = znode::export(&self.core.machine.committed());
        let export = self.core.stored(export)?.map(|row| export::Export::new(row.directory, row.is_served));
        Ok(Next::Answer(Reply::Export(export)))
    }
}
