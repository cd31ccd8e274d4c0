//! `zabfs snapshot receive`.

use super::transfer::{BUFFER_BYTES, allow_deep_trees, warn_of};
use crate::progress::Progress;
use anyhow::{Result, bail, ensure};
use backup::step::Transfer;
use backup::stream::Reader;
use backup::{Holding, Receiver, Strategy};
use clap::Args;
use fs_client::status_text;
use protocol::text::escape_path;
use std::fs::File;
use std::io::{self, BufReader, IsTerminal as _, Seek as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
pub(crate) struct Receive {
    /// A directory that is empty or missing, or has received the stream's base
    #[arg(required_unless_present = "check")]
    target: Option<PathBuf>,
    /// Only read the input, and check its checksums and that each stream continues the one before it
    #[arg(long, conflicts_with = "target")]
    check: bool,
    /// With --check: the input has to begin with a full stream
    #[arg(long, conflicts_with = "target")]
    full: bool,
    /// Read no input, and complete an interrupted target from what it has staged
    #[arg(long, conflicts_with = "check")]
    finish: bool,
    /// With --finish: replace and remove files although they were changed in the target after the interruption
    #[arg(long, requires = "finish")]
    repair: bool,
    /// Do not stage the changes first; that needs less space, but an interrupted target needs the stream again
    #[arg(long, conflicts_with_all = ["check", "finish"])]
    in_place: bool,
}

fn reader(input: &File) -> Reader<BufReader<&File>> {
    Reader::new(BufReader::with_capacity(BUFFER_BYTES, input))
}

impl Receive {
    pub(super) fn run(&self) -> Result<()> {
        allow_deep_trees();
        if let Some(target) = self.target.as_ref().filter(|_| self.finish) {
            return finish(target, self.repair);
        }
        ensure!(
            !io::stdin().is_terminal(),
            "the stream comes on standard input: 'zabfs snapshot receive TARGET < FILE'"
        );
        let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let Some(target) = &self.target else { return self.check(&input) };
        let (found, mut size) = (input.metadata()?, None);
        // What can be read twice changes nothing unless it is whole.
        if found.is_file() {
            let start = input.stream_position()?;
            reader(&input).check()?;
            input.seek(io::SeekFrom::Start(start))?;
            size = Some(found.len() - start);
        }
        // A chain that is run again begins with streams that the target has had. They are an error only if no later one fits.
        let (mut reader, mut outcome, mut has_received) = (reader(&input), Ok(()), false);
        while let Some(transfer) = reader.begin()? {
            let mut receiver = Receiver::open(target)?;
            if !has_received && receiver.holding().is_past(&transfer) {
                outcome = receiver.holding().resume(&transfer).map(drop);
                while reader.step()?.is_some() {}
                continue;
            }
            self.receive(&mut receiver, &transfer, (&mut reader, size))
                .inspect_err(|_| _ = receiver.cancel())?;
            println!("{} holds snapshot {}.", escape_path(target), transfer.to);
            (outcome, has_received) = (Ok(()), true);
        }
        outcome
    }

    fn check(&self, input: &File) -> Result<()> {
        let base = reader(input).check_chain()?.from;
        if let Some(base) = base {
            ensure!(
                !self.full,
                "the input begins with the changes since {base}: the full stream is missing, or not the first"
            );
            eprintln!("zabfs: warning: the input has no full stream, and needs a target that holds {base}");
        }
        println!("The input is whole.");
        Ok(())
    }

    fn receive(
        &self,
        receiver: &mut Receiver,
        transfer: &Transfer,
        (reader, size): (&mut Reader<impl io::Read>, Option<u64>),
    ) -> Result<()> {
        receiver.set_strategy(if self.in_place { Strategy::InPlace } else { Strategy::StagedIfItFits });
        receiver.begin(transfer.clone())?;
        let is_whole = |receiver: &Receiver| matches!(receiver.holding(), Holding::Snapshot(_));
        let (mut progress, mut is_staged) =
            (size.map(|size| (Progress::on_stderr(), size)), is_whole(receiver) && !self.in_place);
        while let Some(step) = reader.step()? {
            receiver.apply(step)?;
            if is_staged && !is_whole(receiver) {
                eprintln!(
                    "zabfs: warning: the target has no space to stage the changes; keep the stream until it is received"
                );
                is_staged = false;
            }
            // At the other end of a pipe, the sender shows it.
            if let Some((progress, size)) = &mut progress {
                let message =
                    format!("{} of {}", status_text::bytes(reader.offset()), status_text::bytes(*size));
                progress.show_share(reader.offset(), *size, &message);
            }
        }
        receiver.finish()?;
        progress.into_iter().for_each(|(progress, _)| progress.clear());
        warn_of(receiver.losses());
        Ok(())
    }
}

fn finish(target: &Path, repair: bool) -> Result<()> {
    let shown = escape_path(target);
    ensure!(target.is_dir(), "{shown} is no directory");
    let mut receiver = Receiver::open(target)?;
    receiver.overwrite_edits(repair);
    receiver.complete()?;
    warn_of(receiver.losses());
    match receiver.holding() {
        Holding::Snapshot(snapshot) => println!("{shown} holds snapshot {snapshot}."),
        Holding::Mixed(_) => {
            bail!("{shown} holds no single snapshot: its files can be used, but some are older or missing")
        }
        Holding::Incomplete(begun, _) => {
            bail!("{shown} has only a part of snapshot {}, and needs its stream or its cluster", begun.to)
        }
        _ => bail!("{shown} is empty"),
    }
    Ok(())
}
