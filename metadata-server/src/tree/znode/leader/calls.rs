//! The leader serves the znode calls of the client library.

use super::Znodes;
use super::host::ZnodeHost;
use crate::replica::{ClientId, Message, Next, Wait};
use crate::state::PrepError;
use crate::tree::guard::{Guard, Verdict};
use crate::tree::leases::{self, Deferrals, Subjects};
use crate::tree::pipeline::{self, Attempt, Ending, Growth, Numbered, Operation, Sender, Waiting};
use crate::tree::znode::log::event_page;
use crate::tree::znode::prep::export::change_export;
use crate::tree::znode::prep::{Caller, change_znodes};
use crate::tree::znode::record;
use crate::tree::{Context, Flow, Prep, Step};
use protocol::call::{Notice, QueueTicket, Reply};
use protocol::meta::{MetaError, MetaReply};
use protocol::znode::{DATA_BYTES_MAX, Error, Id, Op, Read, Reading, export};
use protocol::{SessionId, monitor};
use zookeeper::Host;

/// A server's figures count for this long, in milliseconds.
const REPORT_LIFETIME_MS: u64 = 3_000;

impl Znodes {
    /// Once a read of committed state is linearizable.
    pub(crate) fn read_events(&mut self, cx: &mut Context<'_>, client: ClientId, after: Option<u64>) -> Flow {
        let page = event_page(
            &cx.replica.machine.committed(),
            cx.replica.machine.event_log(),
            cx.replica.revision().0,
            after,
        );
        let page = cx.replica.stored(page)?;
        if page.as_ref().is_ok_and(|page| page.is_last) && cx.replica.clients.contains_key(&client) {
            self.watchers.insert(client);
        }
        Ok(Next::Answer(Reply::ZnodeEvents(page)))
    }

    /// The transaction that was just applied has events.
    pub(crate) fn announce_events(&mut self, cx: &mut Context<'_>) {
        for client in std::mem::take(&mut self.watchers) {
            cx.replica.send(Message::Notice { client, notice: Notice::ZnodeEvents });
        }
    }

    /// The sessions, and what the servers have reported lately.
    pub(crate) fn zookeeper_overview(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Result<Option<monitor::ZooKeeper>, MetaError> {
        let export = record::export(&cx.replica.machine.committed());
        let (mut overview, now) = (monitor::ZooKeeper::default(), cx.now.ms);
        self.figures.retain(|_, (at, _)| now <= *at + REPORT_LIFETIME_MS);
        let figures = self.figures.iter();
        overview.servers = figures.map(|(server, (_, figures))| (*server, figures.clone())).collect();
        overview.sessions = self.session_count();
        Ok(cx.replica.stored(export)?.map(|_| overview))
    }
}

/// Once a read of committed state is linearizable.
pub(crate) fn read_znode(cx: &mut Context<'_>, client: ClientId, read: &Read) -> Flow {
    let session = cx.replica.session(client)?;
    let reading =
        ZnodeHost { replica: cx.replica, quorum: cx.quorum }.read(session, &[Id::superuser()], read);
    let reading = reading.and_then(|reading| match &reading {
        // The reply has to fit a frame.
        Reading::Children(names, _) | Reading::Paths(names)
            if names.iter().map(|name| name.len() + 2).sum::<usize>() > DATA_BYTES_MAX =>
        {
            Err(Error::TooLarge)
        }
        _ => Ok(reading),
    });
    Ok(Next::Answer(Reply::ZnodeRead(reading, cx.replica.revision().0)))
}

fn show_export(cx: &mut Context<'_>) -> Flow {
    let export = record::export(&cx.replica.machine.committed());
    let export = cx.replica.stored(export)?.map(|row| export::Export::new(row.directory, row.is_served));
    Ok(Next::Answer(Reply::Export(export)))
}

/// Applies all of `ops`, or none. A preparation that pauses goes on in the next turn.
pub(crate) fn serve_change(cx: &mut Context<'_>, numbered: Numbered, ops: Vec<Op>) -> Flow {
    let multi = Multi { ops: &ops, growth_max: cx.replica.room.growth_max() };
    let next = pipeline::run_once(cx, numbered, multi);
    if !cx.slices.is_paused() {
        return next;
    }
    Ok(Next::Wait(Wait::Slice, Step::then(move |cx| serve_change(cx, numbered, ops))))
}

struct Multi<'a> {
    ops: &'a [Op],
    growth_max: Option<i64>,
}

impl Operation for Multi<'_> {
    type Outcome = MetaReply;
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.superuser()
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<MetaReply, PrepError> {
        prep.check_open(session)?;
        let caller = Caller { session, ids: &[Id::superuser()], reply_bytes_max: DATA_BYTES_MAX };
        Ok(pipeline::pack(&change_znodes(prep, caller, self.ops, self.growth_max)?))
    }

    fn growth(&self) -> Growth {
        Growth::SelfChecked
    }

    fn answer(self, _: &mut Context<'_>, _: Sender, attempt: Attempt<MetaReply>) -> Ending {
        Ok(Step::Answer(Reply::ZnodesChanged(pipeline::unpack(attempt)?)))
    }
}

pub(crate) fn serve_export(
    cx: &mut Context<'_>,
    client: ClientId,
    step: export::Step,
    ticket: Option<QueueTicket>,
) -> Flow {
    cx.replica.session(client)?;
    match step {
        export::Step::Show => cx.confirm_read(show_export),
        step => pipeline::run(cx, client, Waiting::Queued(ticket), step),
    }
}

impl Operation for export::Step {
    type Outcome = Reply;
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.superuser()
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn admit(&mut self, cx: &mut Context<'_>, _: Sender) -> Result<(), MetaError> {
        // Changes that a mount has acknowledged below the directory might break the export's rules.
        if let Self::Begin(directory) = *self
            && !leases::end_write_behind(cx)?.is_empty()
        {
            leases::recall_below(cx, directory, Deferrals::All)?;
        }
        Ok(())
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, _: SessionId) -> Result<Reply, PrepError> {
        change_export(prep, self).map(Reply::Export)
    }

    fn growth(&self) -> Growth {
        Growth::Exempt
    }

    fn answer(self, _: &mut Context<'_>, _: Sender, attempt: Attempt<Reply>) -> Ending {
        Ok(Step::Answer(attempt?.0))
    }
}
