//! `zabfs fs ls` and `zabfs fs stat`.

use super::{Failures, Paths};
use crate::tree_command::with_path;
use clap::Args;
use fs_client::client::{Client, FileType, Metadata};
use protocol::text::escape_path;
use serde_json::{Value, json};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Show the type and permissions, links, owner, group, size and modification time
    #[arg(short, long)]
    long: bool,
    /// Accepted for habit's sake: names that begin with a dot are always listed
    #[arg(short, long, hide = true)]
    all: bool,
    /// Print one JSON object for each entry
    #[arg(long)]
    json: bool,
    /// Directories or files in the cluster
    #[arg(value_name = "PATH", default_value = "/")]
    paths: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Stat {
    /// Follow a symbolic link
    #[arg(short = 'L', long)]
    dereference: bool,
    /// Print one JSON object for each path
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    paths: Paths,
}

/// A file's attributes, with its target if it is a symbolic link.
struct Described {
    metadata: Metadata,
    target: Option<PathBuf>,
}

impl Described {
    async fn of(client: &Client, path: &Path, known: Option<Metadata>) -> fs_client::client::Result<Self> {
        let metadata = match known {
            Some(metadata) => metadata,
            None => client.symlink_metadata(path).await?,
        };
        Ok(Self {
            metadata,
            target: if metadata.is_symlink() { Some(client.read_link(path).await?) } else { None },
        })
    }

    fn kind(&self) -> (char, &'static str) {
        match self.metadata.file_type() {
            FileType::File => ('-', "file"),
            FileType::Directory => ('d', "directory"),
            FileType::Symlink => ('l', "symlink"),
            _ => ('?', "special"),
        }
    }

    /// The fields of `stat`, in their order.
    fn fields(&self) -> [(&'static str, Value); 12] {
        let found = &self.metadata;
        [
            ("type", self.kind().1.into()),
            ("size", found.size().into()),
            ("blocks", found.blocks().into()),
            ("inode", found.ino().into()),
            ("links", found.nlink().into()),
            ("mode", format!("{:04o}", found.permissions()).into()),
            ("uid", found.uid().into()),
            ("gid", found.gid().into()),
            ("accessed", time(found.accessed(), humantime::format_rfc3339_nanos).into()),
            ("modified", time(found.modified(), humantime::format_rfc3339_nanos).into()),
            ("changed", time(found.changed(), humantime::format_rfc3339_nanos).into()),
            ("created", time(found.created(), humantime::format_rfc3339_nanos).into()),
        ]
    }

    fn json(&self, path: &Path) -> Value {
        let mut object: Value = self.fields().into_iter().collect();
        self.target.iter().for_each(|target| object["target"] = json!(target.to_string_lossy()));
        with_path(object, Some(path.as_os_str().as_bytes()))
    }

    fn arrow(&self) -> String {
        self.target.as_ref().map(|target| format!(" -> {}", escape_path(target))).unwrap_or_default()
    }

    fn line(&self, name: &Path) -> String {
        let (found, kind) = (&self.metadata, self.kind().0);
        let (mode, modified) =
            (permission_text(found.permissions()), time(found.modified(), humantime::format_rfc3339_seconds));
        let (links, uid, gid, size) = (found.nlink(), found.uid(), found.gid(), found.size());
        format!(
            "{kind}{mode} {links:>3} {uid:>5} {gid:>5} {size:>12} {modified} {}{}",
            escape_path(name),
            self.arrow()
        )
    }
}

/// RFC 3339 for the years 1970 to 9999, and otherwise seconds after an `@`, as date(1) reads them.
fn time(time: SystemTime, format: fn(SystemTime) -> humantime::Rfc3339Timestamp) -> String {
    const YEAR_10000: Duration = Duration::from_secs(253_402_300_800);
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) if since < YEAR_10000 => format(time).to_string(),
        Ok(since) => format!("@{}", since.as_secs()),
        Err(before) => format!("@-{}", before.duration().as_secs()),
    }
}

/// As ls(1) shows them.
fn permission_text(mode: u32) -> String {
    let class = |(shift, special, [with_x, without]): (u32, u32, [char; 2])| {
        let letter = |bit: u32, letter| if mode >> shift & bit != 0 { letter } else { '-' };
        let last = match (mode & special != 0, letter(1, 'x')) {
            (true, 'x') => with_x,
            (true, _) => without,
            (false, plain) => plain,
        };
        [letter(4, 'r'), letter(2, 'w'), last]
    };
    [(6, 0o4000, ['s', 'S']), (3, 0o2000, ['s', 'S']), (0, 0o1000, ['t', 'T'])]
        .into_iter()
        .flat_map(class)
        .collect()
}

impl Ls {
    pub(super) async fn run(&self, client: &Client, failures: &Failures) -> anyhow::Result<()> {
        failures.each(&self.paths, async |path| self.list(client, path).await).await
    }

    async fn list(&self, client: &Client, path: &Path) -> anyhow::Result<()> {
        let (mut entries, mut out) = (Vec::new(), BufWriter::new(io::stdout()));
        if client.metadata(path).await.is_ok_and(|found| found.is_dir()) {
            let mut listing = client.read_dir(path).await?;
            while let Some(entry) = listing.next_entry().await? {
                entries.push((
                    PathBuf::from(entry.file_name()),
                    path.join(entry.file_name()),
                    entry.metadata(),
                ));
            }
            entries.sort_by(|one, other| one.0.as_os_str().cmp(other.0.as_os_str()));
            if self.paths.len() > 1 && !self.json {
                writeln!(out, "{}:", escape_path(path))?;
            }
        } else {
            entries.push((path.to_owned(), path.to_owned(), Some(client.symlink_metadata(path).await?)));
        }
        for (name, path, known) in entries {
            if !self.long && !self.json {
                writeln!(out, "{}", escape_path(&name))?;
                continue;
            }
            match Described::of(client, &path, known).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                found if self.json => writeln!(out, "{}", found?.json(&path))?,
                found => writeln!(out, "{}", found?.line(&name))?,
            }
        }
        Ok(out.flush()?)
    }
}

impl Stat {
    pub(super) async fn run(&self, client: &Client, failures: &Failures) -> anyhow::Result<()> {
        let show = async |path: &Path| {
            let followed = if self.dereference { Some(client.metadata(path).await?) } else { None };
            let (found, mut out) = (Described::of(client, path, followed).await?, io::stdout().lock());
            if self.json {
                return Ok(writeln!(out, "{}", found.json(path))?);
            }
            writeln!(out, "{:<9} {}{}", "path", escape_path(path), found.arrow())?;
            for (name, value) in found.fields() {
                writeln!(
                    out,
                    "{name:<9} {}",
                    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
                )?;
            }
            Ok(())
        };
        failures.each(&self.paths.paths, show).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_and_any_time_are_shown() {
        assert_eq!([0o644, 0o4754, 0o3761].map(permission_text), ["rw-r--r--", "rwsr-xr--", "rwxrwS--t"]);
        let times =
            [UNIX_EPOCH, UNIX_EPOCH - Duration::from_secs(5), UNIX_EPOCH + Duration::from_secs(1 << 40)];
        let shown = times.map(|at| time(at, humantime::format_rfc3339_seconds));
        assert_eq!(shown, ["1970-01-01T00:00:00Z", "@-5", "@1099511627776"]);
    }
}
