//! `zabfs txn`.

use super::script::{self, BYTES_MAX, version_text};
use super::{TreePath, in_session, path_parser};
use crate::client_arguments::ClientArguments;
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use fs_client::client::path::descend;
use fs_client::meta::{MetaClient, MetaFailure};
use protocol::coordination::Permissions;
use protocol::coordination::transaction::Step;
use protocol::meta::{MetaReply, ReadOp};
use protocol::name::NameError;
use protocol::text::{self, escape, escape_path};
use protocol::{EntryName, Errno, InodeId, Timestamp};
use rustix::fs::Mode;
use rustix::process::{getegid, geteuid, umask};
use std::io::{self, Read};
use std::path::PathBuf;
use std::process::ExitCode;

/// The exit status if a check did not hold.
const CONFLICT: u8 = 3;

const STEPS: &str = "\
Steps, one per line, quoted as in a shell. Paths start at the root of the file system.
  version PATH VERSION   PATH has this version; 'none' if it must not exist
  token LOCK TOKEN       this token holds the named lock
  write PATH TEXT        create or overwrite a file with TEXT and a newline
  copy LOCALFILE PATH    the same with the bytes of a local file
  rename PATH PATH       as rename(2)
  remove PATH            a file or an empty directory

The exit status is 3 if a check did not hold, and 1 after any other error.";

#[derive(Debug, Args)]
#[command(after_help = STEPS)]
pub(crate) struct TxnCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// The file with the steps [default: standard input]
    file: Option<PathBuf>,
    /// Only print the version of a path, as 'stat -c %.9Z' does on a mount
    #[arg(long, value_name = "PATH", value_parser = path_parser(), conflicts_with = "file")]
    version_of: Option<TreePath>,
}

impl TxnCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        if let Some(path) = &self.version_of {
            println!(
                "{}",
                version_text(in_session(&self.client, async |meta| version(meta, &path.0).await)?)
            );
            return Ok(ExitCode::SUCCESS);
        }
        let mode = 0o666 & !umask(Mode::empty()).bits();
        let permissions = Permissions { uid: geteuid().as_raw(), gid: getegid().as_raw(), mode };
        let (lines, steps): (Vec<_>, Vec<_>) =
            script::parse(&self.read_script()?, permissions)?.into_iter().unzip();
        let failure = match in_session(&self.client, async |meta| Ok(meta.transact(steps.clone()).await))? {
            Ok(Ok(())) => return Ok(ExitCode::SUCCESS),
            Ok(Err(failure)) => failure,
            Err(MetaFailure::Errno(Errno::E2BIG)) => {
                bail!("the transaction has more than 1 MiB; nothing was changed")
            }
            Err(MetaFailure::SessionLost) => {
                bail!("the session expired; either all steps were applied or none")
            }
            Err(failure) => bail!("{failure}; nothing was changed"),
        };
        let (line, step) =
            lines.iter().zip(&steps).nth(failure.index as usize).context("the server named no step")?;
        let cause = match (step, failure.errno) {
            (Step::Version(path, None), Errno::ESTALE) => format!("{} exists", escape(path)),
            (Step::Version(path, _), Errno::ESTALE) => format!("{} has another version", escape(path)),
            (Step::Token(lock, token), _) => {
                format!("the token {token} does not hold the lock {}", escape(lock.as_bytes()))
            }
            (Step::Write(path, ..), Errno::EFBIG) => {
                format!("{}: the contents exceed the pool's inline limit", escape(path))
            }
            (Step::Rename(from, to), errno) => format!("{} to {}: {errno}", escape(from), escape(to)),
            (Step::Version(path, _) | Step::Write(path, ..) | Step::Remove(path), errno) => {
                format!("{}: {errno}", escape(path))
            }
            (_, errno) => errno.to_string(),
        };
        eprintln!("zabfs: line {line}: {cause}; nothing was changed");
        Ok(if failure.errno == Errno::ESTALE { ExitCode::from(CONFLICT) } else { ExitCode::FAILURE })
    }

    fn read_script(&self) -> anyhow::Result<String> {
        let source: Box<dyn Read> = match self.file.as_ref().filter(|file| file.as_os_str() != "-") {
            Some(file) => Box::new(
                std::fs::File::open(file).with_context(|| format!("cannot read {}", escape_path(file)))?,
            ),
            None => Box::new(io::stdin()),
        };
        let mut bytes = Vec::new();
        source.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes).context("cannot read the steps")?;
        ensure!(bytes.len() <= BYTES_MAX, "the steps have more than 1 MiB");
        text::decode(&bytes).context("cannot read the steps")
    }
}

/// `None` if the path does not exist.
async fn version(meta: &MetaClient, path: &[u8]) -> anyhow::Result<Option<Timestamp>> {
    ensure!(path != b"/", NameError::Illegal);
    let lookup = async |(parent, _): &(InodeId, _), name: &EntryName| {
        let op = ReadOp::Lookup { parent: *parent, name: name.clone() };
        match meta.read(op).await {
            Ok(MetaReply::Entry(attr)) => Ok((attr.inode, Some(attr.ctime))),
            Err(MetaFailure::Errno(Errno::ENOENT)) => bail!(Errno::ENOENT),
            Ok(_) => bail!(MetaFailure::Unexpected("a lookup")),
            Err(failure) => bail!("{}: {failure}", escape(path)),
        }
    };
    match descend((InodeId::ROOT, None), path, lookup, |_, error| error.into()).await {
        Ok((_, version)) => Ok(version),
        Err(error) if error.downcast_ref() == Some(&Errno::ENOENT) => Ok(None),
        Err(error) => Err(error),
    }
}
