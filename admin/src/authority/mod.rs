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
use crate::machine::clones;
use crate::plan::{Facts, Plan, Procedure};
use protocol::identity::ClusterId;
use protocol::text::escape_path;
use std::path::PathBuf;
use std::time::Duration;

/// The key of both procedures' journal entries.
const KEY: &str = "authority";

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
    fn find(facts: &Facts, flags: &Flags) -> Plan<Self> {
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
        let site = match &flags.site {
            Some(site) => Some(facts.absolute(site)?.clone()),
            None => facts.exists(&dir.join(files::CURRENT))?.then(|| dir.clone()),
        };
        if let Some(site) = &site {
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
    let place = Place::find(facts, &flags)?;
    if is_compromised {
        return recovery::begin(facts, flags, place);
    }
    ensure!(
        facts.unfinished()?.iter().all(|entry| entry.command != recovery::COMMAND),
        "'zabfs {}' is unfinished here; run it again",
        recovery::COMMAND
    );
    rotation::begin(facts, flags, place, mode)
}
