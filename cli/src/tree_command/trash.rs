//! `zabfs trash`.

use super::restore::Restore;
use super::{in_session, path, with_path};
use crate::admin_client::WRONG_KIND;
use crate::client_arguments::ClientArguments;
use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use fs_client::meta::{MetaClient, MetaFailure};
use fs_client::status_text;
use protocol::FileKind;
use protocol::coordination::watch::User;
use protocol::settings::{Setting, TRASH, TRASH_LIMIT, limit_bytes};
use protocol::text::escape;
use protocol::trash::{Action, Entry, GROUPS_MAX, PURGE_MAX, Reply, Request, Size, Survey};
use rustix::process::{getegid, geteuid, getgroups};
use serde_json::json;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long `size` waits for the leader to count the trash.
const COUNT_PATIENCE: Duration = Duration::from_secs(3);

/// Deleted and replaced files: list, restore, size, empty
#[derive(Debug, Subcommand)]
pub(crate) enum TrashCommand {
    /// Show what was removed at and below a path, oldest first
    #[command(visible_alias = "ls")]
    List(ListCommand),
    /// Bring back a file, or a tree as it was when its last removal began; nothing is overwritten
    Restore(Restore),
    /// Show how much is in the whole trash, and its limit
    Size(SizeCommand),
    /// Remove what is in the trash at and below a path, for good
    Empty(EmptyCommand),
}

#[derive(Debug, Args)]
pub(crate) struct ListCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// A file or directory, which need not exist any more [default: everything]
    path: Option<PathBuf>,
    /// As JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SizeCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// As JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct EmptyCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// A file or directory, which need not exist any more [default: everything]
    path: Option<PathBuf>,
    /// Only what was removed longer ago than this, such as 12h
    #[arg(long, value_name = "DURATION", value_parser = age)]
    older_than: Option<u32>,
    /// Do not ask before emptying the whole trash
    #[arg(long, short)]
    yes: bool,
}

/// A bare number is refused: it counts days in the setting `trash`, and seconds elsewhere.
fn age(text: &str) -> Result<u32, String> {
    if text.trim().parse::<f64>().is_ok() {
        return Err(format!("give a unit, as in {}d", text.trim()));
    }
    protocol::units::seconds(text).map_err(|error| error.to_string())
}

/// The trash as the user of this process sees it.
pub(super) struct Trash<'a> {
    pub(super) meta: &'a MetaClient,
    user: User,
}

impl<'a> Trash<'a> {
    pub(super) fn new(meta: &'a MetaClient) -> anyhow::Result<Self> {
        let groups = std::iter::once(getegid()).chain(getgroups().context("cannot read the user's groups")?);
        let gids = groups.map(|group| group.as_raw()).take(GROUPS_MAX).collect();
        Ok(Self { meta, user: User { uid: geteuid().as_raw(), gids } })
    }

    pub(super) async fn ask(&self, action: Action) -> Result<Reply, MetaFailure> {
        self.meta.trash(Request { user: self.user.clone(), action }).await
    }

    async fn page(&self, path: &[u8], after: u64) -> anyhow::Result<Survey> {
        match self
            .ask(Action::Survey { path: path.to_vec(), after })
            .await
            .context("cannot list the trash")?
        {
            Reply::Surveyed(page) => Ok(page),
            _ => bail!(WRONG_KIND),
        }
    }

    /// Hands over what is at and below a path, a page at a time.
    pub(super) async fn survey(
        &self,
        path: &[u8],
        mut take: impl AsyncFnMut(Survey) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut next = Some(0);
        while let Some(after) = next {
            let page = self.page(path, after).await?;
            next = page.next;
            take(page).await?;
        }
        Ok(())
    }

    /// Likewise the entries alone. Returns the ids of those that do not decode.
    async fn pages(
        &self,
        path: &[u8],
        mut take: impl AsyncFnMut(Vec<Entry>) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<u64>> {
        let mut damaged = Vec::new();
        let take_entries = async |page: Survey| {
            damaged.extend(page.damaged);
            take(page.entries.into_iter().map(|(entry, _)| entry).collect()).await
        };
        self.survey(path, take_entries).await?;
        Ok(damaged)
    }

    /// `None` if the leader does not tell.
    async fn size(&self) -> anyhow::Result<Option<Size>> {
        Ok(self.page(b"/", u64::MAX).await?.size)
    }

    /// Returns how many of the entries the user may not remove.
    async fn purge(&self, mut ids: Vec<u64>) -> anyhow::Result<usize> {
        let mut kept = 0;
        while !ids.is_empty() {
            let some = ids.split_off(ids.len().saturating_sub(PURGE_MAX));
            let reply = self.ask(Action::Purge(some)).await.context("cannot empty the trash")?;
            let Reply::Purged { denied, postponed } = reply else { bail!(WRONG_KIND) };
            kept += denied.len();
            ids.extend(postponed);
        }
        Ok(kept)
    }

    /// A hint for one who finds nothing.
    pub(super) async fn hint(&self) -> anyhow::Result<&'static str> {
        let (setting, values) = (Setting::named(TRASH)?, self.meta.settings().await?);
        let is_off = values.get(setting) == setting.default;
        Ok(if is_off { "; the trash is off, and 'zabfs config set trash 7d' switches it on" } else { "" })
    }
}

/// Seconds since 1970 at which something that is `age` seconds old happened.
pub(super) fn seconds_ago(age: u32) -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs() as i64) - i64::from(age)
}

async fn path_or_root(meta: &MetaClient, given: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    match given {
        Some(given) => path::in_tree(meta, given).await,
        None => Ok(b"/".to_vec()),
    }
}

impl TrashCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List(list) => in_session(&list.client, async |meta| list.run(Trash::new(meta)?).await),
            Self::Restore(restore) => {
                in_session(&restore.client, async |meta| restore.run(Trash::new(meta)?).await)
            }
            Self::Size(size) => in_session(&size.client, async |meta| size.run(Trash::new(meta)?).await),
            Self::Empty(empty) => {
                empty.confirm()?;
                in_session(&empty.client, async |meta| empty.run(Trash::new(meta)?).await)
            }
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

impl ListCommand {
    async fn run(&self, trash: Trash<'_>) -> anyhow::Result<()> {
        let (path, mut is_first) = (path_or_root(trash.meta, self.path.as_deref()).await?, true);
        let print = async |page: Vec<Entry>| {
            for entry in page {
                match (self.json, std::mem::take(&mut is_first)) {
                    (true, is_first) => print!("{}\n  {}", if is_first { '[' } else { ',' }, as_json(&entry)),
                    (false, true) => {
                        println!("{}\n{}", line(["id", "deleted", "expires", "size", "path"]), row(&entry))
                    }
                    (false, false) => println!("{}", row(&entry)),
                }
            }
            Ok(())
        };
        let damaged = trash.pages(&path, print).await?;
        match (self.json, is_first) {
            (true, true) => println!("[]"),
            (true, false) => println!("\n]"),
            (false, true) => {
                eprintln!("Nothing of {} is in the trash{}.", escape(&path), trash.hint().await?)
            }
            (false, false) if io::stderr().is_terminal() => {
                trash
                    .size()
                    .await?
                    .into_iter()
                    .for_each(|size| eprintln!("The whole trash has {}.", size_text(size)));
            }
            (false, false) => {}
        }
        report_damage(&damaged)
    }
}

fn report_damage(damaged: &[u64]) -> anyhow::Result<()> {
    let Some(first) = damaged.first() else { return Ok(()) };
    bail!("{} entries of the trash do not decode, and are kept; the first has the id {first}", damaged.len())
}

fn size_text(size: Size) -> String {
    format!("{} entries and {}", size.entries, status_text::bytes(size.bytes))
}

impl SizeCommand {
    async fn run(&self, trash: Trash<'_>) -> anyhow::Result<()> {
        // The first page has mounts commit the removals that they have deferred.
        trash.page(b"/", 0).await?;
        let asking = async {
            loop {
                match trash.size().await? {
                    Some(size) => return anyhow::Ok(size),
                    None => tokio::time::sleep(crate::admin_client::LOOK_EVERY).await,
                }
            }
        };
        let unknown = "the size of the trash is not known: it is being counted, the cluster's upgrade is not finished, or \
                       the certificate is limited to a subtree";
        let size = tokio::time::timeout(COUNT_PATIENCE, asking).await.ok().context(unknown)??;
        let values = trash.meta.settings().await?;
        let limit = limit_bytes(values.get(Setting::named(TRASH_LIMIT)?));
        match (self.json, limit) {
            (true, _) => {
                println!("{}", json!({"entries": size.entries, "bytes": size.bytes, "limit": limit}))
            }
            (false, Some(limit)) => {
                println!("{}; the limit is {}", size_text(size), status_text::bytes(limit))
            }
            (false, None) => {
                println!("{}; 'zabfs config set {TRASH_LIMIT} SIZE' sets a limit", size_text(size))
            }
        }
        Ok(())
    }
}

impl EmptyCommand {
    /// Scripts are not asked.
    fn confirm(&self) -> anyhow::Result<()> {
        if self.path.is_some() || self.yes || !io::stdin().is_terminal() {
            return Ok(());
        }
        let what = if self.older_than.is_some() { "everything so old" } else { "everything" };
        eprint!("Remove {what} in the trash of the whole file system, for good? [y/N] ");
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).context("cannot read the answer")?;
        anyhow::ensure!(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()), "nothing was removed");
        Ok(())
    }

    async fn run(&self, trash: Trash<'_>) -> anyhow::Result<()> {
        let path = path_or_root(trash.meta, self.path.as_deref()).await?;
        let (until, mut chosen, mut kept) = (self.older_than.map_or(i64::MAX, seconds_ago), 0, 0);
        let purge = async |page: Vec<Entry>| {
            let ids: Vec<_> =
                page.iter().filter(|entry| entry.deleted.seconds < until).map(|entry| entry.id).collect();
            chosen += ids.len();
            kept += trash.purge(ids).await?;
            Ok(())
        };
        let damaged = trash.pages(&path, purge).await?;
        println!("{} removed for good", chosen - kept);
        if kept > 0 {
            bail!("{kept} stay in the trash, because they belong to other users");
        }
        report_damage(&damaged)
    }
}

fn line([id, deleted, expires, size, path]: [&str; 5]) -> String {
    format!("{id:>10}  {deleted:<20}  {expires:<20}  {size:>10}  {path}")
}

fn row(entry: &Entry) -> String {
    let date = |seconds: i64| {
        // The formatter ends with the year 9999.
        let time = UNIX_EPOCH + Duration::from_secs(seconds.clamp(0, 253_402_300_799) as u64);
        humantime::format_rfc3339_seconds(time).to_string()
    };
    let (size, slash) = match entry.kind {
        FileKind::Directory => ("-".to_owned(), "/"),
        _ => (status_text::bytes(entry.size), ""),
    };
    let path = format!("{}{slash}", escape(&entry.path));
    line([&entry.id.to_string(), &date(entry.deleted.seconds), &date(entry.expires), &size, &path])
}

fn as_json(entry: &Entry) -> serde_json::Value {
    let kind = match entry.kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        _ => "special",
    };
    let Entry { id, inode, size, deleted, expires, .. } = entry;
    let object = json!({"id": id, "inode": inode.0, "kind": kind, "size": size, "deleted": deleted.seconds, "expires": expires});
    with_path(object, Some(&entry.path))
}
