//! `zabfs cert rotate-ca`: replacing the cluster's certificate authority.
//!
//! | module | what |
//! |---|---|
//! | `rotation` | the old authority hands over, while the cluster serves |
//! | `recovery` | `--compromised`: a new one takes its place, and machines join again |
//! | `restored` | a backup whose authority has been replaced since |
//! | `files`, `laggards` | authorities and certificates on this machine; holders that are behind |

mod files;
mod laggards;
mod recovery;
pub(crate) mod restored;
mod rotation;

use crate::command::Mode;
use crate::error::{Error, ErrorKind};
use crate::machine::clones;
use crate::plan::{Catch as _, Facts, Plan, Procedure};
use protocol::identity::{ClusterId, Role};
use protocol::text::escape_path;
use std::path::PathBuf;
use std::time::Duration;

/// The key of both procedures' journal entries.
const KEY: &str = "authority";
/// For one look for a leader.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of a run that has only cleared away the record of an earlier one.
fn nothing_replaced() -> Plan {
    let why = "the replacement that began here earlier was complete already, so this run has made no new authority. Nothing \
        is left to do; a further run would replace the authority once more";
    Err(Error::new(ErrorKind::Incomplete, why).into())
}

#[derive(Clone)]
pub(crate) struct Flags {
    /// A directory with `ca/`, and with certificates that were issued offline.
    pub(crate) site: Option<PathBuf>,
    pub(crate) without: Vec<String>,
    pub(crate) timeout: Option<Duration>,
}

/// Where the command runs.
#[derive(Clone)]
struct Place {
    cluster: ClusterId,
    /// The administrator's identity directory.
    admin: PathBuf,
    site: Option<PathBuf>,
}

impl Place {
    fn find(facts: &Facts, flags: &Flags, is_compromised: bool) -> Plan<Self> {
        let (dir, machine) = (facts.dir()?, facts.machine_if_any()?);
        if machine.is_some() {
            clones::original(facts)?;
        }
        let admin = dir.join("admin").join("tls");
        let Some(holder) = facts.holder(&admin)? else {
            fail!(
                "there is no administrator's certificate in {}; run this on a machine with a metadata server, or give the --dir of \
                 'zabfs init'",
                escape_path(dir)
            )
        };
        let mut has_servers = false;
        for tls in files::issued_below(facts, dir, holder.cluster)? {
            has_servers |= facts.holder(&tls)?.is_some_and(|other| other.role == Role::Metadata);
        }
        let has_lost_key = is_compromised && machine.is_none() && has_servers;
        let site = match &flags.site {
            Some(site) => Some(facts.absolute(site)?.clone()),
            None => (has_lost_key || facts.exists(&dir.join(files::CURRENT))?).then(|| dir.clone()),
        };
        if let Some(site) = site.as_ref().filter(|_| !has_lost_key || flags.site.is_some()) {
            let certificate = facts.text(&site.join(files::CURRENT).join("ca.pem"))?;
            let cluster = certificate
                .and_then(|pem| protocol::identity::PeerIdentity::from_pem(pem).ok())
                .map(|own| own.cluster);
            ensure!(
                cluster == Some(holder.cluster),
                "{} has no authority of cluster {}",
                escape_path(site),
                holder.cluster
            );
        }
        Ok(Self { cluster: holder.cluster, admin, site })
    }

    /// The number of the newest authority that the administrator trusts.
    fn newest(&self, facts: &Facts) -> Plan<u32> {
        Ok(files::latest_trust(facts, std::slice::from_ref(&self.admin))?.map_or(0, |own| own.newest()))
    }

    /// Whether the cluster stores the authority with this number alone, and nobody is behind. A run on another machine may have
    /// seen to that long ago, so that the operator now means another replacement.
    fn is_complete(&self, facts: &Facts, number: u32, without: Vec<String>) -> Plan<bool> {
        // Only the directory of `zabfs init` itself can finish what it has begun.
        if facts.machine_if_any()?.is_none() {
            return Ok(false);
        }
        let cluster = facts.cluster().within(SEARCH_TIMEOUT);
        match cluster.trust().caught()? {
            Ok(Some(stored)) if stored.oldest() == number => {
                Ok(cluster.behind(stored.goal(), without)?.is_empty())
            }
            _ => Ok(false),
        }
    }

    /// The identity directories that the command itself writes.
    fn offline_dirs(&self, facts: &Facts) -> Plan<Vec<PathBuf>> {
        let mut dirs = self
            .site
            .as_ref()
            .map_or(Ok(Vec::new()), |site| files::issued_below(facts, site, self.cluster))?;
        dirs.extend((!dirs.contains(&self.admin)).then(|| self.admin.clone()));
        Ok(dirs)
    }
}

pub(crate) fn begin(
    facts: &Facts,
    flags: Flags,
    is_compromised: bool,
    mode: Mode,
) -> Plan<Box<dyn Procedure>> {
    let place = Place::find(facts, &flags, is_compromised)?;
    if is_compromised {
        return recovery::begin(facts, flags, place);
    }
    ensure!(
        !recovery::is_unfinished(facts, &place)?,
        "'zabfs {}' is unfinished here; run it again",
        recovery::COMMAND
    );
    rotation::begin(facts, flags, place, mode)
}
