//! `zabfs bootstrap`: the first machine of a cluster.

use super::{KEY, Parts, finish, key, pending};
use crate::client::Order;
use crate::command::Site;
use crate::journal::Entry;
use crate::machine::cluster_file::ServerEntry;
use crate::machine::{certificates, service};
use crate::plan::{Catch as _, Facts, Plan, Procedure, action, enter};
use protocol::access::{AuthorityPem, Enabling, Holder, TokenTerms};
use protocol::identity::Role;
use protocol::settings::BACKUP_INTERVAL;
use protocol::transport::{Host, HostPort};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const COMMAND: &str = "bootstrap";
/// The directory of the new authority, until the cluster has it.
pub(super) const AUTHORITY: &str = "ca";
const AGAIN: &str = "the cluster is not complete; run this command again";

#[derive(Clone)]
struct Bootstrap {
    site: Site,
    terms: TokenTerms,
    name: String,
    ip: IpAddr,
    /// The host name that led to `ip`.
    host: Option<Host>,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Install,
    Form,
    AddDisks,
    /// The only stage that is recorded, as it deletes what the others go by.
    Finish,
}

pub(crate) fn begin(facts: &Facts, site: &Site, uses: u32, ttl_s: u32) -> Plan<Box<dyn Procedure>> {
    let is_finishing = facts.unfinished()?.iter().any(|entry| entry.intent_of(COMMAND) == Some(true));
    let begun = site.check(facts, is_finishing)?;
    ensure!(
        begun.is_none() || is_finishing || facts.exists(&pending(facts, AUTHORITY)?)?,
        "this machine is joining a cluster; run 'zabfs join' again"
    );
    let (ip, host) = site.own_address(facts, None)?;
    let name = begun.map_or_else(|| site.machine_name(facts), |machine| Ok(machine.name.clone()))?;
    let terms = TokenTerms {
        roles: vec![Role::Metadata, Role::Data, Role::Client],
        uses,
        ttl_s: ttl_s.into(),
        ..TokenTerms::default()
    };
    let stage = if is_finishing { Stage::Finish } else { Stage::Install };
    Ok(Box::new(Bootstrap { site: site.clone(), terms, name, ip, host, stage }))
}

fn authority(facts: &Facts) -> Plan<AuthorityPem> {
    let (dir, mut pem) = (pending(facts, AUTHORITY)?, AuthorityPem::default());
    let Some((certificate, key)) = facts.text(&dir.join("ca.pem"))?.zip(facts.text(&dir.join("ca.key"))?)
    else {
        ensure!(
            facts.machine_if_any()?.is_none(),
            "cannot read the new cluster's authority; run this as root"
        );
        return facts.correct(action::create_authority(&dir));
    };
    (pem.certificate, pem.key) = (certificate.to_owned(), key.to_owned());
    Ok(pem)
}

impl Bootstrap {
    fn enter(&self, stage: Stage) -> Plan {
        enter(Self { stage, ..self.clone() })
    }

    fn holders(&self) -> [Holder; 4] {
        Role::ALL.map(|role| certificates::holder(&self.name, role, 1))
    }

    fn install(&self, facts: &Facts) -> Plan {
        let (authority, holders, mut certificates) = (authority(facts)?, self.holders(), Vec::new());
        for (role, holder) in Role::ALL.into_iter().zip(&holders) {
            certificates.push((
                holder,
                facts.once(action::certify(&authority, holder, Some(key(facts, role)?.pem)))?.clone(),
            ));
        }
        let servers = vec![ServerEntry {
            id: 1,
            address: SocketAddr::new(self.ip, self.site.port(Role::Metadata)).into(),
        }];
        self.site.install(
            facts,
            Parts { name: &self.name, ip: Some(self.ip), certificates, servers, superseded: Vec::new() },
        )
    }

    fn form(&self, facts: &Facts) -> Plan {
        service::until_all_serve(facts)?;

        let enabling = Enabling {
            authority: authority(facts)?,
            issued: self.holders().into(),
            first_id: 1,
            grows_pool: true,
        };
        facts.cluster().order(Order::Enable(enabling))?;
        // A backup from before would lack the authority.
        facts
            .cluster()
            .order(Order::Configure(BACKUP_INTERVAL, None))
            .during(format_args!("cannot change '{BACKUP_INTERVAL}'"))
    }

    fn report(&self, facts: &Facts) -> Plan {
        service::until_all_serve(facts)?;
        let mut token = facts.cluster().create_token(self.terms.clone())?.clone();
        let named = self.host.clone().map(|host| HostPort::new(host, self.site.port(Role::Metadata)));
        token.servers.splice(..0, named.filter(|named| !token.servers.contains(named)));
        facts.done(format_args!(
            "Cluster {} is running. It keeps only one copy of your data until more servers join, then up to three.\n\
             Mounts use cache=full: as on a local disk, a change is durable after fsync. 'zabfs config set cache strict' \
             changes that.\n\n\
             Run this on each further server, and with '--role client' on each client:\n\n    zabfs join {token}\n\n\
             The token admits {} machines within {}. Keep it secret: it gives full control of the cluster.",
            facts.cluster_file()?.cluster,
            self.terms.uses,
            humantime::format_duration(Duration::from_secs(self.terms.ttl_s))
        ))
    }
}

impl Procedure for Bootstrap {
    fn describe(&self) -> String {
        format!("{} would begin a cluster", self.name)
    }

    fn entry(&self) -> Option<Entry> {
        Some(
            Entry::new(KEY, COMMAND, &(self.stage == Stage::Finish))
                .outlasting_failure(self.stage != Stage::Install),
        )
    }

    fn next(&self, facts: &Facts) -> Plan {
        if self.stage == Stage::Install {
            return if facts.machine_if_any()?.is_some() {
                self.enter(Stage::Form)
            } else {
                self.install(facts)
            };
        }
        service::install_and(facts, self.site.foreground, || match self.stage {
            Stage::Install | Stage::Form => {
                self.form(facts).during(AGAIN).and_then(|()| self.enter(Stage::AddDisks))
            }
            Stage::AddDisks => {
                self.site.add_further_disks(facts).during("a disk is not added; run this command again")?;
                self.enter(Stage::Finish)
            }
            Stage::Finish => finish(facts).and_then(|()| self.report(facts).during(AGAIN)),
        })
    }
}
