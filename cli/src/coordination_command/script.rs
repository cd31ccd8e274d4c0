//! The language of `zabfs txn`: one step per line, with words quoted as in a shell.

use super::tree_path;
use anyhow::{Context as _, anyhow, bail, ensure};
use protocol::coordination::Permissions;
use protocol::coordination::transaction::{STEPS_MAX, Step};
use protocol::text::escape;
use protocol::{EntryName, Timestamp};
use std::io::Read as _;

/// Most bytes of a script, and of all contents together.
pub(super) const BYTES_MAX: usize = 1 << 20;

/// The steps with their line numbers. New files get `permissions`.
pub(super) fn parse(script: &str, permissions: Permissions) -> anyhow::Result<Vec<(usize, Step)>> {
    let mut steps = Vec::new();
    for (number, line) in (1..).zip(script.lines()) {
        let words = shlex::split(line).with_context(|| format!("line {number}: a quote is not closed"))?;
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        if !words.is_empty() {
            ensure!(steps.len() < STEPS_MAX, "a transaction has at most {STEPS_MAX} steps");
            steps.push((number, step(&words, permissions).with_context(|| format!("line {number}"))?));
        }
    }
    ensure!(!steps.is_empty(), "the transaction has no steps; see 'zabfs txn --help'");
    Ok(steps)
}

fn step(words: &[&str], permissions: Permissions) -> anyhow::Result<Step> {
    let path = |text: &str| {
        tree_path(text.as_bytes()).map(|path| path.0).map_err(|why| anyhow!("{}: {why}", escape(text)))
    };
    Ok(match *words {
        ["version", file, version] => Step::Version(path(file)?, parse_version(version)?),
        ["token", lock, token] => {
            let token =
                token.parse().with_context(|| format!("the token {} is not a number", escape(token)))?;
            Step::Token(EntryName::new(lock)?, token)
        }
        ["write", file, text] => Step::Write(path(file)?, format!("{text}\n").into(), permissions),
        ["copy", local, file] => {
            let mut contents = Vec::new();
            let read = std::fs::File::open(local)
                .and_then(|local| local.take(BYTES_MAX as u64 + 1).read_to_end(&mut contents));
            read.with_context(|| format!("cannot read {}", escape(local)))?;
            Step::Write(path(file)?, contents.into(), permissions)
        }
        ["rename", from, to] => Step::Rename(path(from)?, path(to)?),
        ["remove", file] => Step::Remove(path(file)?),
        _ => bail!(
            "expected 'version PATH VERSION', 'token LOCK TOKEN', 'write PATH TEXT', 'copy LOCALFILE PATH', \
             'rename PATH PATH' or 'remove PATH'"
        ),
    })
}

/// As `stat -c %.9Z` prints a ctime.
pub(super) fn version_text(version: Option<Timestamp>) -> String {
    version.map_or("none".to_owned(), |time| format!("{}.{:09}", time.seconds, time.nanoseconds))
}

fn parse_version(text: &str) -> anyhow::Result<Option<Timestamp>> {
    let time = || {
        // stat(1) uses the locale's decimal mark.
        let (seconds, fraction) = text.split_once(['.', ',']).filter(|(_, fraction)| fraction.len() == 9)?;
        Some(Timestamp { seconds: seconds.parse().ok()?, nanoseconds: fraction.parse().ok()? })
    };
    ensure!(
        text == "none" || time().is_some(),
        "a version is 'none' or the output of 'stat -c %.9Z', not {}",
        escape(text)
    );
    Ok(time())
}
