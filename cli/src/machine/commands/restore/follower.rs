//! A machine whose metadata server joins a cluster that another machine has restored.

use crate::admin::{Admin, WRONG_KIND};
use crate::cluster_file::ServerEntry;
use crate::machine::commands::address::point_to;
use crate::machine::serve::locks;
use crate::machine::{Following, Machine, Server, commands};
use crate::metadata_command;
use anyhow::{Context as _, bail};
use protocol::MetadataServerId;
use protocol::access::{Holder, Reply, Request, TokenTerms};
use protocol::identity::{Authority, PendingKey, Role};
use protocol::text::escape_path;
use protocol::transport::{Host, HostPort};
use std::path::Path;

/// Issues a certificate that was lost with its disk.
pub(super) fn certify(
    machine: &Machine,
    authority: &Authority,
    role: Role,
    id: u32,
    dir: &Path,
) -> anyhow::Result<()> {
    if dir.join("cert.pem").exists() {
        return Ok(());
    }
    let mut holder = Holder::of_machine(&machine.name, role, id);
    holder.lifetime_s = TokenTerms::default().lifetime_of(role);
    let key = PendingKey::open(&dir.join("key.pem"))?;
    Ok(key.install(&authority.export().certificate, &authority.certify(&holder, &key.public())?, dir)?)
}

/// The same for a metadata server, with the authority of a running cluster.
pub(in crate::machine) async fn recertify(machine: &Machine, server: &Server) -> anyhow::Result<()> {
    if server.is_present() {
        return Ok(());
    }
    let Reply::Authority(pem) = Admin::new(&machine.client())?.access(&Request::ExportAuthority).await?
    else {
        bail!(WRONG_KIND)
    };
    certify(machine, &Authority::import(&pem)?, Role::Metadata, server.id, &server.identity_dir())
}

pub(super) fn begin_following(machine: &mut Machine, host: Option<Host>) -> anyhow::Result<()> {
    if machine.metadata.is_some() {
        machine.update(|machine| machine.following = machine.following.or(Some(Following::Waiting)))?;
    }
    if let Some(host) = host {
        // The leader's list replaces this entry.
        point_to(machine, ServerEntry { id: u32::MAX - 1, address: HostPort::new(host, 7101) })?;
    }
    if machine.has_servers() {
        commands::start(machine)?;
    }
    if machine.metadata.is_none() {
        println!("This machine goes on by itself when the restored cluster is there.");
        return Ok(());
    }
    drop(locks::pause(machine)?);
    println!(
        "The metadata server is stopped. It joins the restored cluster when that is there, and keeps its state until then."
    );
    Ok(())
}

/// The next step of a machine that follows a restore, now that a leader has answered.
pub(in crate::machine) async fn follow(machine: &mut Machine, is_member: bool) -> anyhow::Result<()> {
    let Some(server) = machine.metadata.clone() else { return Ok(()) };
    if machine.following == Some(Following::Waiting) {
        if is_member {
            return Ok(());
        }
        let _paused = locks::pause(machine)?;
        set_aside(&server.dir)
            .with_context(|| format!("cannot set the state in {} aside", escape_path(&server.dir)))?;
        machine.update(|machine| machine.following = Some(Following::Entering))?;
    }
    recertify(machine, &server).await?;
    metadata_command::ensure_member(&machine.client(), MetadataServerId(server.id), Some(server.listen))
        .await?;
    tracing::info!("metadata server {} follows the restored cluster", server.id);
    machine.update(|machine| machine.following = None)
}

/// Moves all but the certificate and earlier states into a new `before-restore-N`.
pub(in crate::machine) fn set_aside(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let names =
        std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<std::io::Result<Vec<_>>>()?;
    let aside = (1..=u32::MAX)
        .map(|number| dir.join(format!("before-restore-{number}")))
        .find(|path| !path.exists())
        .unwrap_or_default();
    for name in
        names.iter().filter(|name| *name != "tls" && !name.to_string_lossy().starts_with("before-restore-"))
    {
        std::fs::create_dir_all(&aside)?;
        std::fs::rename(dir.join(name), aside.join(name))?;
    }
    std::fs::File::open(dir)?.sync_all()
}
