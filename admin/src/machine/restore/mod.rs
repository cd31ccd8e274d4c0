//! `zabfs machine restore`: one machine becomes the only voter of a restored cluster, and the others follow it.

mod backup;
pub(crate) mod follower;
mod gather;
mod intent;
mod new_system;
mod survey;

use super::cluster_file::ServerEntry;
use super::state::{Following, Server};
use super::upkeep::backups::Shelf;
use super::{certificates, clones, service};
use crate::authority::restored;
use crate::command::{Mode, Site, Source};
use crate::error::{Error, ErrorKind};
use crate::journal::Entry;
use crate::plan::action::{self, Service};
use crate::plan::{Catch as _, Facts, Next, Plan, Procedure, enter, timestamp};
use backup::Backup;
use intent::{Directory, Intent, Progress};
use metadata_server::backup::encryption::Keys;
use metadata_server::backup::succession::Succession;
use protocol::history::Mark;
use protocol::identity::Role;
use protocol::settings::BACKUP_RECIPIENT;
use protocol::text::escape_path;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use survey::Running;

const COMMAND: &str = "machine restore";
/// How many replaced metadata servers are told of the restore.
const SUPERSEDED_MAX: usize = 32;

#[derive(Clone)]
pub(crate) struct Flags {
    /// Only for a new system.
    pub(crate) site: Site,
    pub(crate) source: Source,
    pub(crate) lost: Vec<String>,
    pub(crate) force: bool,
    pub(crate) keys: Keys,
}

#[derive(Clone)]
struct Restore {
    flags: Flags,
    name: String,
    /// That of an earlier restore stays until this one replaces the state.
    intent: Option<Intent>,
    /// The backup; `None` until a survivor's is made.
    file: Option<PathBuf>,
    /// The newest metadata that anyone has seen. The new generation outranks it.
    seen: Mark,
    /// Seconds since 1970.
    began: i64,
    /// The value of `restarts` that makes the machine's servers read the new `cluster.json`.
    restarts: u32,
    is_new_system: bool,
    /// The restored cluster gets an authority that no other machine has.
    needs_joins: bool,
    stage: Stage,
}

#[derive(Clone)]
enum Stage {
    /// A new system gets its certificates and files.
    SetUp,
    /// The metadata server stops, and a survivor's state becomes a backup.
    Prepare,
    /// The state is replaced.
    Install,
    /// An earlier run has replaced it.
    Resume,
    /// A new system takes its disks back.
    TakeDisks,
    AddDisks,
    Gather,
    /// The command fails, once the servers run again.
    End(Error),
}

pub(crate) fn begin(facts: &Facts, flags: Flags, mode: Mode) -> Plan<Box<dyn Procedure>> {
    let machine = facts.machine_if_any()?;
    let released = machine.and_then(|machine| serde_json::from_value(machine.restoring.clone()?).ok());
    let intent = facts.unfinished()?.iter().find_map(|entry| entry.intent_of(COMMAND)).or(released);
    let mut restore = Restore {
        is_new_system: new_system::is_meant(facts, &flags, intent.as_ref())?,
        name: machine.map(|machine| machine.name.clone()).unwrap_or_default(),
        restarts: machine.map_or(0, |machine| machine.restarts).wrapping_add(1),
        began: timestamp(facts.now()?).seconds,
        file: None,
        needs_joins: false,
        seen: Mark::default(),
        stage: Stage::Prepare,
        flags,
        intent,
    };
    if restore.is_new_system { new_system::check(facts, &mut restore) } else { restore.check(facts, mode) }?;
    Ok(Box::new(restore))
}

impl Restore {
    fn check(&mut self, facts: &Facts, mode: Mode) -> Plan {
        let (machine, site) = (clones::original(facts)?, &self.flags.site);
        ensure!(
            site.disks.is_empty() && !site.foreground,
            "this machine is set up already; see 'zabfs disk add' and 'zabfs serve'"
        );
        ensure!(machine.has_servers(), "run this on a machine that has servers");
        ensure!(
            !self.flags.lost.contains(&machine.name),
            "{} is this machine, which is not lost",
            machine.name
        );
        self.resume(facts)?;
        match &self.file {
            Some(file) => {
                let flags = self.flags.clone();
                let backup = Backup::open(facts, file, &flags)?;
                backup.check(Some(&facts.cluster_file()?.cluster))?;
                if matches!(self.stage, Stage::Prepare) {
                    self.needs_joins = restored::check(facts, backup.inventory, facts.identity_dirs()?)?;
                }
            }
            None => {
                ensure!(
                    machine.metadata.is_some(),
                    "this machine has no metadata server; run this on one that has"
                );
                ensure!(
                    machine.following != Some(Following::Entering),
                    "this machine has set its state aside to follow a restored cluster"
                );
                if mode == Mode::DryRun && !self.flags.lost.is_empty() {
                    facts.warn("only the restore itself checks the names of --lost")?;
                }
            }
        }
        self.seen = certificates::newest_mark(facts)?;
        if matches!(self.stage, Stage::Prepare) {
            self.admit(&Running::around(facts, machine.metadata.as_ref())?, machine.metadata.as_ref())?;
            // That restore may have succeeded at an address which this machine does not know.
            ensure!(
                machine.following != Some(Following::Waiting),
                "this machine waits for a restore on another one. If that has begun, name it with 'zabfs machine restore --follow \
                 HOST'. Otherwise first run 'zabfs machine restore --cancel'"
            );
        }
        Ok(())
    }

    /// Chooses the backup and the stage by what an earlier run of the same command has left.
    fn resume(&mut self, facts: &Facts) -> Plan {
        let own = self
            .intent
            .as_ref()
            .and_then(|intent| intent.server.as_ref())
            .or(facts.machine()?.metadata.as_ref());
        let (directory, order) =
            (own.map(|own| examine(facts, own)).transpose()?.unwrap_or_default(), self.order(facts)?);
        let progress = self
            .intent
            .as_ref()
            .map_or(Progress::Nothing, |intent| intent.progress(&order, directory, self.began));
        self.file = match (progress, &self.flags.source) {
            (Progress::Nothing, Source::File(file)) => Some(file.clone()),
            (Progress::Nothing, Source::Latest) => Some(latest(facts)?),
            (Progress::Nothing, Source::Survivor) => None,
            _ => self.intent.as_ref().map(|intent| intent.file.clone()),
        };
        self.stage = if progress == Progress::Replaced { Stage::Resume } else { Stage::Prepare };
        Ok(())
    }

    fn admit(&mut self, running: &Running, own: Option<&Server>) -> Plan {
        self.seen = self.seen.max(running.newest);
        Ok(running.admit(own.map(|own| own.id), self.flags.source == Source::Survivor, self.flags.force)?)
    }

    /// Tells a repetition from another restore. Older releases have recorded the same digest.
    fn order(&self, facts: &Facts) -> Plan<String> {
        let file = match &self.flags.source {
            Source::File(file) => Some(match facts.stat(file)? {
                Some(found) => (Some(facts.resolved(file)?), Some(found.modified)),
                None => (None, None),
            }),
            _ => None,
        };
        let arguments = format!(
            "{file:?} {} {:?}",
            self.flags.source == Source::Latest,
            BTreeSet::from_iter(&self.flags.lost)
        );
        Ok(format!("{:08x}", protocol::crc32c::crc32c(arguments.as_bytes())))
    }

    fn enter(&self, stage: Stage) -> Plan {
        enter(Self { stage, ..self.clone() })
    }

    fn backup<'a>(&'a self, facts: &'a Facts) -> Plan<Backup<'a>> {
        Backup::open(
            facts,
            self.file.as_deref().expect("the stages after the preparation have a backup"),
            &self.flags,
        )
    }

    /// The authority that takes the place of the backup's, if that has been replaced since.
    fn substitute(&self, facts: &Facts, backup: &Backup<'_>) -> Plan<Option<protocol::access::AuthorityPem>> {
        let stores = if self.is_new_system {
            new_system::store_dirs(facts, &self.flags.site, backup)?
        } else {
            Vec::new()
        };
        restored::substitute(facts, backup.authority, &[facts.identity_dirs()?, &stores[..]].concat())
    }

    /// The metadata server that is restored. A machine that has none gets one beside its first disk.
    fn server(facts: &Facts, backup: &Backup<'_>) -> Plan<Server> {
        let (machine, id) = (facts.machine()?, backup.unused_id());
        let first = machine.servers().next().ok_or("this machine has no server")?;
        let listen = SocketAddr::new(first.listen.ip(), machine.first_data_port().saturating_sub(100));
        Ok(machine.metadata.clone().unwrap_or(Server {
            id,
            dir: first.dir.with_file_name(format!("metadata-{id}")),
            listen,
        }))
    }

    fn prepare(&self, facts: &Facts) -> Plan {
        // That of release 0.1.1 does not heed a pause.
        if !self.is_new_system && !service::is_served(facts)? {
            facts.once(action::service(Service::Stop))?;
        }
        service::pause_metadata(facts)?;
        let file = match (&self.file, &facts.machine()?.metadata) {
            (Some(file), _) => facts.absolute(file)?.clone(),
            (None, own) => {
                salvage(facts, &own.as_ref().ok_or("this machine has no metadata server")?.dir, self.began)?
            }
        };
        let backup = Backup::open(facts, &file, &self.flags)?;
        backup.check(Some(&facts.cluster_file()?.cluster))?;
        let server = Self::server(facts, &backup)?;
        let intent = Intent {
            order: self.order(facts)?,
            file: file.clone(),
            before: examine(facts, &server)?.restored_at,
            began: timestamp(facts.now()?).seconds,
            is_configured: false,
            server: Some(server),
            former: facts.listed_servers()?.to_vec(),
            sets_up: self.is_new_system,
            has_failed: false,
        };
        // The server must not run between its backup and its replacement.
        Err(Next::Record(Box::new(Self {
            intent: Some(intent),
            file: Some(file),
            stage: Stage::Install,
            ..self.clone()
        })))
    }

    fn install(&self, facts: &Facts) -> Plan {
        service::pause_metadata(facts)?;
        let (machine, backup) = (facts.machine()?, self.backup(facts)?);
        let server = Self::server(facts, &backup)?;
        let substitute = self.substitute(facts, &backup)?;
        substitute.iter().try_for_each(|authority| restored::recertify(facts, authority))?;
        for (role, tls) in
            [(Role::Metadata, server.identity_dir()), (Role::Admin, machine.user_identity_dir(Role::Admin))]
        {
            certificates::reissue(
                facts,
                substitute.as_ref().unwrap_or(backup.authority),
                &certificates::holder(&machine.name, role, server.id),
                &tls,
            )?;
        }
        let mut succession = Succession {
            seen: self.seen,
            authority: substitute,
            keys: self.flags.keys.clone(),
            ..Succession::default()
        };
        // The next backup must not be in clear because this one is older than the setting.
        succession.backup_recipient =
            Some(facts.settings()?.of(BACKUP_RECIPIENT).to_owned()).filter(|keys| keys != "off");
        if self.is_new_system {
            succession.revoked = new_system::former_certificates(&backup, &machine.name);
        }
        backup.write_to(facts, &server, succession)?;
        self.configure(facts, &server)
    }

    /// Makes the machine's own files name the restored server.
    fn configure(&self, facts: &Facts, server: &Server) -> Plan {
        let recorded = self.intent.iter().flat_map(|intent| &intent.former);
        let all = BTreeSet::from_iter(recorded.chain(facts.listed_servers()?).copied());
        let former = Vec::from_iter(all.into_iter().filter(|old| *old != server.listen).take(SUPERSEDED_MAX));
        // Before `cluster.json` forgets the former servers, which older releases have not recorded.
        facts.update_machine(|machine| {
            machine.superseded.retain(|old| !former.contains(old));
            machine.superseded.splice(..0, former.clone());
            machine.superseded.truncate(SUPERSEDED_MAX);
            (machine.metadata, machine.following) = (Some(server.clone()), None);
        })?;
        let entry = ServerEntry { id: server.id, address: server.listen.into() };
        facts.update_listing(|entries| *entries = vec![entry])?;
        facts.update_machine(|machine| machine.restarts = self.restarts)?;
        self.enter_serving()
    }

    fn enter_serving(&self) -> Plan {
        let intent = self.intent.clone().map(|intent| Intent {
            is_configured: true,
            sets_up: self.is_new_system,
            ..intent
        });
        enter(Self {
            intent,
            stage: if self.is_new_system { Stage::TakeDisks } else { Stage::Gather },
            ..self.clone()
        })
    }

    fn go_on(&self, facts: &Facts) -> Plan {
        facts.done("The metadata is restored already; going on with the interrupted run.")?;
        match self.intent.as_ref().is_some_and(|intent| intent.is_configured) {
            true => self.enter_serving(),
            false => self.configure(facts, &Self::server(facts, &self.backup(facts)?)?),
        }
    }

    fn gather(&self, facts: &Facts) -> Plan {
        restored::forget(facts)?;
        let gathered = gather::gather(facts, self.backup(facts)?.awaited()).caught()?;
        if self.needs_joins {
            facts.done("The authority is new, so no other machine comes back before 'zabfs token create' here and 'zabfs join TOKEN' there.")?;
        }
        if self.is_new_system {
            // The servers go on, whatever is missing.
            super::setup::finish(facts)?;
        }
        let (intent, error) = match gathered {
            Ok(None) => return Ok(()),
            Ok(Some(objection)) => (None, format!("{objection}. Running this command again outranks that")),
            Err(error) => (
                self.intent.clone(),
                format!("the metadata is restored, but the cluster is not whole: {error}"),
            ),
        };
        let intent = intent.map(|intent| Intent { has_failed: true, ..intent });
        enter(Self { intent, stage: Stage::End(Error::new(ErrorKind::Incomplete, error)), ..self.clone() })
    }

    /// A failure while the servers are stopped starts them again.
    fn or_start(&self, step: Plan) -> Plan {
        step.caught()?.or_else(|error| self.enter(Stage::End(error)))
    }
}

impl Procedure for Restore {
    fn describe(&self) -> String {
        match self.stage {
            Stage::Resume => "the interrupted restore would go on".into(),
            _ => format!("{} would become the only voter of the restored cluster", self.name),
        }
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new("restore", COMMAND, &self.intent).outlasting_failure(self.intent.is_some()))
    }

    fn next(&self, facts: &Facts) -> Plan {
        if facts.machine_if_any()?.is_some() {
            // The journal has it now.
            facts.update_machine(|machine| machine.restoring = None)?;
        }
        let serving = |step: &dyn Fn() -> Plan| match self.is_new_system {
            true => service::install_and(facts, self.flags.site.foreground, step),
            false => service::start(facts).and_then(|()| step()),
        };
        match &self.stage {
            Stage::SetUp if facts.machine_if_any()?.is_none() => new_system::set_up(facts, self),
            Stage::SetUp => self.enter(Stage::Prepare),
            Stage::Prepare => self.or_start(self.prepare(facts)),
            Stage::Install => self.or_start(self.install(facts)),
            Stage::Resume => self.go_on(facts),
            Stage::TakeDisks => serving(&|| {
                new_system::take_disks(facts, &self.flags.site).and_then(|()| self.enter(Stage::AddDisks))
            }),
            Stage::AddDisks => serving(&|| {
                new_system::add_disks(facts, &self.flags.site).and_then(|()| self.enter(Stage::Gather))
            }),
            Stage::Gather => serving(&|| self.gather(facts)),
            Stage::End(error) => {
                if !self.is_new_system {
                    _ = service::start(facts).caught()?;
                }
                Err(error.clone().into())
            }
        }
    }
}

fn examine(facts: &Facts, server: &Server) -> Plan<Directory> {
    Ok(Directory {
        restored_at: certificates::last_restore(facts, server)?.restored_at,
        is_half_replaced: facts
            .exists(&server.dir.join(metadata_server::backup::restore::Restore::MARKER))?,
    })
}

fn latest(facts: &Facts) -> Plan<PathBuf> {
    let shelf = Shelf::of(facts)?;
    let Some((_, newest)) = shelf.list(facts)?.pop() else {
        fail!("{} has no scheduled backup; name a file", escape_path(&shelf.dir))
    };
    facts.done(format_args!("The newest backup is {}.", escape_path(&newest))).map(|()| newest)
}

/// A backup of what the stopped metadata server in `dir` has. It stays there.
fn salvage(facts: &Facts, dir: &Path, seconds: i64) -> Plan<PathBuf> {
    let file = dir.join(format!("survivor-{seconds}.bak"));
    facts.once(action::salvage(dir, &file)).map(|()| file)
}
