//! `zabfs queue run`: a command on one record, which is deleted only if the command succeeds.

use super::child::{self, INTERRUPTED, LOST};
use super::{in_session, name_parser};
use crate::client_arguments::ClientArguments;
use crate::runtime::Termination;
use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use fs_client::meta::coordination::QueueRecord;
use fs_client::meta::{MetaClient, MetaFailure};
use protocol::text::escape;
use protocol::{EntryName, Errno};
use rustix::fs::{MemfdFlags, memfd_create};
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Command, ExitCode};
use std::rc::Rc;
use std::time::Duration;

/// The exit status if the queue is empty and the command is not to wait: EX_NOINPUT of sysexits.h.
const EMPTY: u8 = 66;
/// After this, a record that cannot be given back is left to the end of the session.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum QueueCommand {
    /// Wait for a record and feed it to a command; the record is deleted only if that exits with status 0
    ///
    /// The exit status is the command's. If the record may have gone to another worker, the command is stopped and the exit
    /// status is 75.
    Run(Run),
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    client: ClientArguments,
    /// Exit with status 66 instead of waiting for a record
    #[arg(long, short)]
    nonblock: bool,
    /// The queue, as in .zabfs/queues
    #[arg(value_parser = name_parser())]
    name: EntryName,
    /// The command and its arguments; it has the record on its standard input
    #[arg(trailing_var_arg = true, required = true)]
    command: Vec<OsString>,
}

impl QueueCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let Self::Run(run) = self;
        in_session(&run.client, async |meta| run.work(meta).await).map(ExitCode::from)
    }
}

impl Run {
    /// Returns the exit status.
    async fn work(&self, meta: &Rc<MetaClient>) -> anyhow::Result<u8> {
        let (mut signals, name) = (Termination::catch(), escape(self.name.as_bytes()));
        let taken = tokio::select! {
            biased;
            () = signals.received() => return Ok(INTERRUPTED),
            taken = QueueRecord::take(meta, self.name.clone(), !self.nonblock) => taken,
        };
        let record = match taken {
            Ok(record) => record,
            Err(MetaFailure::Errno(Errno::EAGAIN)) => return Ok(EMPTY),
            Err(MetaFailure::Errno(Errno::EROFS)) => bail!("a read-only certificate cannot take records"),
            Err(failure) => bail!("cannot take a record of the queue {name}: {failure}"),
        };
        let input = memfd_create("record", MemfdFlags::CLOEXEC).map(File::from).map_err(std::io::Error::from);
        let input = input.and_then(|file| file.write_all_at(record.bytes(), 0).map(|()| file));
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).stdin(input.context("cannot hand the record over")?);
        let what = format!("the record of the queue {name}");
        let status = child::supervise(&mut command, std::pin::pin!(record.lost()), &mut signals, &what).await;
        if !matches!(status, Ok(0)) {
            let _ = tokio::time::timeout(RETURN_TIMEOUT, record.give_back()).await;
            return status;
        }
        let failure = tokio::select! {
            biased;
            acknowledged = record.acknowledge() => acknowledged.err().map(|failure| failure.to_string()),
            () = signals.received() => Some("a signal ended the wait".to_owned()),
        };
        Ok(failure.map_or(0, |why| {
            eprintln!("zabfs: the command has succeeded, but {what} may be delivered again: {why}");
            LOST
        }))
    }
}
