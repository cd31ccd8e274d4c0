//! Reads the znodes of a ZooKeeper ensemble.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use protocol::text::{self, escape, escape_path};
use protocol::znode::{Acl, Id, Lifetime, Stat, TTL_MS_MAX, acl, path};
use std::path::Path;
use std::time::Duration;
use zookeeper_client::{Client, Error, Permission};

const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a read is repeated after a lost connection.
const RETRIES_MAX: u32 = 5;

/// A znode of the source.
pub(super) struct Original {
    /// `None` is null.
    pub(super) data: Option<Bytes>,
    pub(super) acl: Vec<Acl>,
    pub(super) lifetime: Lifetime,
    pub(super) stat: Stat,
    pub(super) children: Vec<String>,
}

pub(super) enum Found {
    Znode(Original),
    Ephemeral,
    Missing,
    /// Its ACL does not let the import read it.
    Unreadable,
}

pub(super) struct Source {
    client: Client,
    nulls: super::nulls::Nulls,
    /// The subtree that is copied, and its path in the export.
    from: String,
    into: String,
}

impl Source {
    /// `credentials` are `USER:PASSWORD` of the scheme `digest`.
    pub(super) async fn connect(
        servers: &str,
        from: &str,
        into: &str,
        credentials: &[String],
    ) -> anyhow::Result<Self> {
        let connector = Client::connector().with_session_timeout(SESSION_TIMEOUT).with_fail_eagerly();
        let connector = credentials
            .iter()
            .fold(connector, |connector, line| connector.with_auth("digest", line.as_bytes()));
        let client = match connector.connect(servers).await {
            Err(Error::NoHosts | Error::Timeout) => {
                bail!("no ZooKeeper server accepts a session at {}", escape(servers))
            }
            client => {
                client.with_context(|| format!("cannot connect to ZooKeeper at {}", escape(servers)))?
            }
        };
        Ok(Self {
            client,
            nulls: super::nulls::Nulls::new(servers, credentials),
            from: from.to_owned(),
            into: into.to_owned(),
        })
    }

    /// Lets the server that answers catch up with its leader.
    pub(super) async fn sync(&self) -> anyhow::Result<()> {
        retry(|| self.client.sync("/")).await.context("cannot sync with the source's leader")
    }

    /// The originals of these paths in the export, read at once.
    pub(super) async fn read_all(&self, copies: &[String]) -> anyhow::Result<Vec<Found>> {
        let mut found = try_join_all(copies.iter().map(|copy| self.read(copy))).await?;
        let (mut paths, mut empty) = (Vec::new(), Vec::new());
        for (copy, found) in copies.iter().zip(&mut found) {
            if let Found::Znode(Original { data, stat: Stat { data_length: 0, .. }, .. }) = found {
                paths.push(rebase(copy, &self.into, &self.from));
                empty.push(data);
            }
        }
        for (data, is_null) in empty.into_iter().zip(self.nulls.read(&paths).await?) {
            data.take_if(|_| is_null);
        }
        Ok(found)
    }

    pub(super) async fn close(&self) {
        self.nulls.close().await;
    }

    async fn read(&self, copy: &str) -> anyhow::Result<Found> {
        let path = rebase(copy, &self.into, &self.from);
        let read = tokio::try_join!(
            retry(|| self.client.get_data(&path)),
            retry(|| self.client.get_acl(&path)),
            retry(|| self.client.list_children(&path)),
        );
        let ((data, stat), (acl, _), mut children) = match read {
            Err(Error::NoNode) => return Ok(Found::Missing),
            Err(Error::NoAuth) => {
                // Servers before 3.8.4 give a stat without the read right.
                let stat = self.client.check_stat(&path).await.ok().flatten();
                let is_ephemeral =
                    stat.is_some_and(|stat| lifetime_of(stat.ephemeral_owner) == Lifetime::Ephemeral);
                return Ok(if is_ephemeral { Found::Ephemeral } else { Found::Unreadable });
            }
            read => read.with_context(|| format!("cannot read {} from the source", escape(&path)))?,
        };
        let lifetime = lifetime_of(stat.ephemeral_owner);
        if lifetime == Lifetime::Ephemeral {
            return Ok(Found::Ephemeral);
        }
        children.retain(|name| !is_system(&path::join(&path, name)));
        children.sort();
        let acl = acl.iter().map(convert_acl).collect();
        Ok(Found::Znode(Original {
            data: Some(data.into()),
            acl,
            lifetime,
            stat: convert_stat(&stat),
            children,
        }))
    }
}

/// Whether a path is `/zookeeper` or lies below it, where each side keeps its own state.
pub(super) fn is_system(path: &str) -> bool {
    path.split('/').nth(1) == Some(path::SYSTEM_NAME)
}

/// The lines `USER:PASSWORD` of a file.
pub(super) fn read_credentials(file: &Path) -> anyhow::Result<Vec<String>> {
    let shown = escape_path(file);
    let text = text::read(file);
    let text = text.with_context(|| format!("cannot read {shown}"))?;
    let mut credentials = Vec::new();
    for (index, line) in
        text.lines().map(str::trim).enumerate().filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
    {
        ensure!(line.contains(':'), "{shown}: line {} is not USER:PASSWORD", index + 1);
        credentials.push(line.to_owned());
    }
    ensure!(!credentials.is_empty(), "{shown} has no line USER:PASSWORD");
    Ok(credentials)
}

async fn retry<T, F: Future<Output = Result<T, Error>>>(request: impl Fn() -> F) -> Result<T, Error> {
    for _ in 0..RETRIES_MAX {
        match request().await {
            Err(Error::ConnectionLoss | Error::Throttled) => {}
            result => return result,
        }
    }
    request().await
}

/// `path`, which lies within `old`, at the same place within `new`.
fn rebase(path: &str, old: &str, new: &str) -> String {
    match path[old.len()..].trim_start_matches('/') {
        "" => new.to_owned(),
        rest => path::join(new, rest),
    }
}

/// Early 3.5 servers show how they encode containers and TTLs in the owner. Later ones show 0 for both.
fn lifetime_of(owner: i64) -> Lifetime {
    const TTL_MARK: u64 = 0xff << 56;
    match owner.cast_unsigned() {
        0 => Lifetime::Persistent,
        _ if owner == i64::MIN => Lifetime::Container,
        bits if bits & !TTL_MS_MAX == TTL_MARK => Lifetime::Ttl(bits & TTL_MS_MAX),
        _ => Lifetime::Ephemeral,
    }
}

fn convert_acl(entry: &zookeeper_client::Acl) -> Acl {
    let rights = [
        (Permission::READ, acl::READ),
        (Permission::WRITE, acl::WRITE),
        (Permission::CREATE, acl::CREATE),
        (Permission::DELETE, acl::DELETE),
        (Permission::ADMIN, acl::ADMIN),
    ];
    let granted = rights.into_iter().filter(|(permission, _)| entry.permission().has(*permission));
    Acl { rights: granted.map(|(_, right)| right).sum(), id: Id::new(entry.scheme(), entry.id()) }
}

fn convert_stat(stat: &zookeeper_client::Stat) -> Stat {
    let zookeeper_client::Stat {
        ctime, mtime, version, cversion, aversion, data_length, num_children, ..
    } = *stat;
    let [czxid, mzxid, pzxid] =
        [stat.czxid, stat.mzxid, stat.pzxid].map(|zxid| u64::try_from(zxid).unwrap_or(0));
    Stat {
        czxid,
        mzxid,
        pzxid,
        ctime,
        mtime,
        version,
        cversion,
        aversion,
        data_length,
        num_children,
        ephemeral_owner: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_move_between_subtrees() {
        assert_eq!([rebase("/", "/", "/k"), rebase("/a/b", "/", "/k")], ["/k", "/k/a/b"]);
        assert_eq!([rebase("/k", "/k", "/"), rebase("/k/a", "/k", "/")], ["/", "/a"]);
    }

    #[test]
    fn the_owner_tells_the_lifetime() {
        let lifetimes = [0, 1 << 63, 0xff00_0000_0000_03e8, 0x0100_0a3f_0000_0001, 0xff00_0a3f_0000_0001_u64];
        assert_eq!(
            lifetimes.map(|owner| lifetime_of(owner.cast_signed())),
            [
                Lifetime::Persistent,
                Lifetime::Container,
                Lifetime::Ttl(1000),
                Lifetime::Ephemeral,
                Lifetime::Ephemeral
            ]
        );
    }

    #[test]
    fn credentials_are_read_as_editors_save_them() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}bob:a b\r\n\r\nsuper:c:d").unwrap();
        assert_eq!(read_credentials(file.path()).unwrap(), ["bob:a b", "super:c:d"]);
        std::fs::write(&file, "secret\n").unwrap();
        let error = read_credentials(file.path()).unwrap_err().to_string();
        assert!(error.contains("line 1") && !error.contains("secret"), "{error}");
    }
}
