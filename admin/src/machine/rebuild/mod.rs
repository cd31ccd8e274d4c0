//! `zabfs machine rebuild`: a metadata server begins anew, and the others fill it.

use super::disks::check_disk;
use super::state::Server;
use super::{certificates, clones, service};
use crate::cluster::membership;
use crate::journal::Entry;
use crate::plan::{Catch as _, Facts, Plan, Procedure, action, enter};

#[derive(Clone)]
struct Rebuild {
    server: Server,
    votes: bool,
    /// Its state is lost or damaged, and has to be set aside.
    is_broken: bool,
}

pub(crate) fn begin(facts: &Facts) -> Plan<Box<dyn Procedure>> {
    let Some(server) = clones::original(facts)?.metadata.clone() else {
        fail!("this machine has no metadata server")
    };
    let status = facts.cluster().leader();
    let status = status
        .during("a rebuild needs a leader; if most metadata servers are lost, see 'zabfs machine restore'")?;
    let Some(member) = status.metadata.iter().find(|member| member.id.0 == server.id) else {
        fail!("this machine's metadata server is no member; see 'zabfs machine restore --follow'")
    };
    ensure!(member.role != "leader", "metadata server {} leads, so it needs no rebuild", server.id);
    // An observer may be the empty server of an interrupted run.
    let is_broken = !facts.is_present(&server)? || !status.has_role(server.id, &["follower", "observer"]);
    if is_broken {
        if facts.exists(server.mountpoint())? {
            check_disk(facts, server.mountpoint())?;
        }
        let has_others = facts.cluster_file()?.metadata.iter().any(|other| other.id != server.id);
        ensure!(has_others, "cluster.json lists no other metadata server");
    }
    Ok(Box::new(Rebuild { server, votes: member.votes, is_broken }))
}

impl Procedure for Rebuild {
    fn describe(&self) -> String {
        format!("metadata server {} would take the others' state", self.server.id)
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new("rebuild", "machine rebuild", &()))
    }

    fn next(&self, facts: &Facts) -> Plan {
        let server = &self.server;
        if self.is_broken {
            service::pause_metadata(facts)?;
            facts.once(action::set_aside(&server.dir))?;
            certificates::recertify(facts, server)?;
            return enter(Self { is_broken: false, ..self.clone() });
        }
        // After an interruption the server runs already, with a certificate that may not be durable.
        certificates::recertify(facts, server)?;
        service::start(facts)?;
        if self.votes {
            membership::bind_directory(facts, protocol::MetadataServerId(server.id))?;
        }
        service::until_serving(facts, Some(server), [])?;
        facts.done(format_args!("Metadata server {} has the cluster's state.", server.id))
    }
}
