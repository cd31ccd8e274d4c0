//! Sets up the chart's own servers: their certificates, and the directory of the volumes.
//!
//! | Secret | contents |
//! |---|---|
//! | `NAME-authority` | all that `zabfs init` made, with the authority's key; no pod mounts it |
//! | `NAME-servers` | `cluster.json`, and the certificates of the servers and the administrator |
//! | `NAME-controller`, `NAME-node` | one certificate each, limited to the directory of the volumes |
//!
//! The first is made in one step, and the others follow from it. None is ever replaced, and Helm owns none.

use crate::access::{Access, IDENTITY_FILES, METADATA_PORT};
use crate::events::{self, Events};
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use fs_client::client::Credentials;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Api, PostParams};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

const DATA_PORT: u16 = 7201;
const CLUSTER_FILE: &str = "cluster.json";
const CONNECT_PAUSE: Duration = Duration::from_secs(2);

/// A Secret's keys cannot have a slash, so `admin/tls/key.pem` is `admin_tls_key.pem`.
type Files = BTreeMap<String, ByteString>;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The beginning of the Secrets' names
    #[arg(long)]
    name: String,
    /// The host names of the server pods, separated by commas
    #[arg(long, value_delimiter = ',', required = true)]
    hosts: Vec<String>,
    /// The cluster's directory that has the volumes
    #[arg(long, value_name = "PATH", default_value = "/volumes")]
    root: String,
    /// The pod that gets an Event after a failure
    #[arg(long, env = "POD_NAME")]
    pod: String,
    /// Its UID
    #[arg(long, env = "POD_UID")]
    pod_uid: String,
    /// The program that makes the certificates
    #[arg(long, value_name = "PROGRAM", default_value = "zabfs")]
    zabfs: PathBuf,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let termination = crate::termination()?;
    let client = crate::kubernetes().await?;
    let secrets = Api::default_namespaced(client.clone());
    let result = tokio::select! {
        result = async { arguments.prepare_root(&arguments.ensure_secrets(&secrets).await?).await } => result,
        () = termination => bail!("stopped by a signal"),
    };
    if let Err(error) = &result {
        let pod = events::reference(
            "Pod",
            Some(client.default_namespace()),
            &arguments.pod,
            Some(&arguments.pod_uid),
        );
        Events::new(Some(client), "zabfs-setup", &arguments.pod)
            .warn(&pod, "SetupFailed", &format!("{error:#}"))
            .await;
    }
    result
}

fn below(files: &Files, prefix: &str) -> Files {
    files
        .iter()
        .filter_map(|(key, value)| Some((key.strip_prefix(prefix)?.to_owned(), value.clone())))
        .collect()
}

fn collect(dir: &Path, prefix: &str, files: &mut Files) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let key = format!("{prefix}{}", entry.file_name().to_string_lossy());
        match entry.file_type()?.is_dir() {
            true => collect(&entry.path(), &format!("{key}_"), files)?,
            false => drop(files.insert(key, ByteString(std::fs::read(entry.path())?))),
        }
    }
    Ok(())
}

impl Arguments {
    /// Returns the files of the servers.
    async fn ensure_secrets(&self, api: &Api<Secret>) -> anyhow::Result<Files> {
        let name = |part: &str| format!("{}-{part}", self.name);
        let read = async |part| {
            anyhow::Ok(api.get_opt(&name(part)).await?.map(|secret| secret.data.unwrap_or_default()))
        };
        let create = async |part, files: &Files| {
            let metadata = ObjectMeta { name: Some(name(part)), ..ObjectMeta::default() };
            let secret = Secret { metadata, data: Some(files.clone()), ..Secret::default() };
            api.create(&PostParams::default(), &secret)
                .await
                .with_context(|| format!("cannot create the Secret {}", name(part)))
        };
        let mut missing = Vec::new();
        for part in ["servers", "controller", "node"] {
            missing.extend(read(part).await?.is_none().then_some(part));
        }
        // An administrator may keep the authority elsewhere once the others exist.
        if let Some(first) = missing.first() {
            let all = match read("authority").await? {
                Some(all) => all,
                None if missing.len() < 3 => bail!(
                    "the Secret {} is missing, and so is {}; restore either",
                    name(first),
                    name("authority")
                ),
                None => {
                    let all = self.issue().await?;
                    create("authority", &all).await?;
                    all
                }
            };
            for part in missing {
                let mut files =
                    if part == "servers" { all.clone() } else { below(&all, &format!("{part}_tls_")) };
                files.retain(|key, _| !key.starts_with("ca_"));
                create(part, &files).await?;
            }
        }
        let files = read("servers").await?.context("the Secret of the servers has gone")?;
        let cluster: Value =
            serde_json::from_slice(&files.get(CLUSTER_FILE).context("it lacks cluster.json")?.0)?;
        ensure!(
            cluster["metadata"] == self.servers(METADATA_PORT),
            "the Secret {} belongs to other servers, {}; install with the earlier name and number of servers",
            name("servers"),
            cluster["metadata"]
        );
        Ok(files)
    }

    fn servers(&self, port: u16) -> Value {
        (1..)
            .zip(&self.hosts)
            .map(|(id, host)| json!({"id": id, "address": format!("{host}:{port}")}))
            .collect()
    }

    async fn issue(&self) -> anyhow::Result<Files> {
        let (dir, count) = (tempfile::tempdir()?, self.hosts.len().to_string());
        let (site, subtree) = (format!("--dir={}", dir.path().display()), format!("--subtree={}", self.root));
        self.zabfs(&["init", &site, "--metadata", &count, "--data", &count]).await?;
        let client = ["cert", "issue", &site, "--role=client", &subtree];
        self.zabfs(&[&client[..], &["--name=controller", "--manage"]].concat()).await?;
        self.zabfs(&[&client[..], &["--name=node"]].concat()).await?;
        let path = dir.path().join(CLUSTER_FILE);
        let mut cluster: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
        (cluster["metadata"], cluster["data"]) = (self.servers(METADATA_PORT), self.servers(DATA_PORT));
        std::fs::write(path, format!("{cluster:#}\n"))?;
        let mut files = Files::new();
        collect(dir.path(), "", &mut files)?;
        Ok(files)
    }

    /// Waits for the servers. A cluster that has the directory is left as it is.
    async fn prepare_root(&self, files: &Files) -> anyhow::Result<()> {
        let (dir, admin) = (tempfile::tempdir()?, below(files, "admin_tls_"));
        for name in IDENTITY_FILES {
            let file = admin
                .get(name)
                .with_context(|| format!("the Secret of the servers lacks the administrator's {name}"))?;
            std::fs::write(dir.path().join(name), &file.0)?;
        }
        let servers: Vec<String> = self.hosts.iter().map(|host| format!("{host}:{METADATA_PORT}")).collect();
        let access = Access { servers: servers.join(","), identity: dir.path().to_owned() };
        let client = loop {
            match access.connect("/").await {
                Ok(client) => break client,
                Err(error) => tracing::info!("waiting for the servers: {error:#}"),
            }
            tokio::time::sleep(CONNECT_PAUSE).await;
        };
        if client.metadata(&self.root).await.is_err_and(|error| error.errno() == libc::ENOENT) {
            let (servers, identity) =
                (format!("--metadata={}", access.servers), format!("--identity={}", dir.path().display()));
            self.zabfs(&["config", "set", &servers, &identity, "cache", "full"]).await?;
            let parent = Path::new(&self.root).parent().context("--root must be a directory below /")?;
            client.with_credentials(Credentials::new(0, 0).umask(0o022)).create_dir_all(parent).await?;
            // Users of other mounts do not enter the volumes.
            client.create_dir_with_mode(&self.root, 0o700).await?;
        }
        Ok(client.close().await?)
    }

    async fn zabfs(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let output = Command::new(&self.zabfs).args(arguments).output().await.context("cannot run zabfs")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim_end());
        Ok(())
    }
}
