//! Sets up the chart's own servers: their certificates, and the directory of the volumes.
//!
//! | Secret | contents |
//! |---|---|
//! | `NAME-authority` | all that `zabfs init` made, with the authority's key; no pod mounts it |
//! | `NAME-servers` | `cluster.json`, and the certificates of the servers and the administrator |
//! | `NAME-controller`, `NAME-node` | one certificate each, limited to the directory of the volumes |
//!
//! The first is made in one step, and the others follow from it. Only a [rotation] changes them, and Helm owns none.
//! The servers' claims are marked once their disks have a cluster, and get no other authority afterwards.

mod rotation;

use crate::access::{Access, IDENTITY_FILES, METADATA_PORT};
use crate::events::{self, Events};
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use fs_client::client::Credentials;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::process::Command;

const DATA_PORT: u16 = 7201;
const CLUSTER_FILE: &str = "cluster.json";
/// The annotation of a server's claim that has the cluster's id.
const CLUSTER_MARK: &str = "zabfs/cluster";
/// The Secrets that follow from the authority's.
const DERIVED: [&str; 3] = ["servers", "controller", "node"];
const CONNECT_PAUSE: Duration = Duration::from_secs(2);
/// Servers that take longer to answer cause Events.
const START_TIME: Duration = Duration::from_secs(45);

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
    #[command(flatten)]
    rotation: rotation::Rotation,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let termination = crate::termination()?;
    let client = crate::kubernetes().await?;
    let (secrets, claims) =
        (Api::default_namespaced(client.clone()), Api::default_namespaced(client.clone()));
    let pod =
        events::reference("Pod", Some(client.default_namespace()), &arguments.pod, Some(&arguments.pod_uid));
    let events = Events::new(Some(client), "zabfs-setup", &arguments.pod);
    let set_up = async {
        let files = arguments.ensure_secrets(&secrets, &claims).await?;
        arguments.rotate(&secrets, async |cause| events.warn(&pod, "RotationWaits", &cause).await).await?;
        let files = secrets.get(&format!("{}-servers", arguments.name)).await?.data.unwrap_or(files);
        arguments
            .prepare_root(&files, async |cause| events.warn(&pod, "ClusterUnreachable", &cause).await)
            .await?;
        arguments.mark(&claims, &cluster_of(&files)?["cluster"]).await
    };
    let result = tokio::select! {
        result = set_up => result,
        () = termination => bail!("stopped by a signal"),
    };
    if let Err(error) = &result {
        events.warn(&pod, "SetupFailed", &format!("{error:#}")).await;
    }
    result
}

fn cluster_of(files: &Files) -> anyhow::Result<Value> {
    Ok(serde_json::from_slice(&files.get(CLUSTER_FILE).context("a Secret lacks cluster.json")?.0)?)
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
    async fn ensure_secrets(
        &self,
        api: &Api<Secret>,
        claims: &Api<PersistentVolumeClaim>,
    ) -> anyhow::Result<Files> {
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
        for part in DERIVED {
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
                    self.ensure_unmarked(claims).await?;
                    let all = self.issue().await?;
                    create("authority", &all).await?;
                    all
                }
            };
            for part in missing {
                let mut files =
                    if part == "servers" { all.clone() } else { below(&all, &format!("{part}_tls_")) };
                files.retain(|key, _| !["ca_", "new-ca_"].iter().any(|private| key.starts_with(private)));
                create(part, &files).await?;
            }
        }
        let files = read("servers").await?.context("the Secret of the servers has gone")?;
        let cluster = cluster_of(&files)?;
        if let Some(all) = read("authority").await? {
            ensure!(
                cluster_of(&all)?["cluster"] == cluster["cluster"],
                "the Secrets {0}-authority and {0}-servers are of different clusters; if the first is right, delete \
                 {0}-servers, {0}-controller and {0}-node",
                self.name
            );
        }
        ensure!(
            cluster["metadata"] == self.servers(METADATA_PORT),
            "the Secret {} belongs to other servers, {}; install with the earlier name and number of servers",
            name("servers"),
            cluster["metadata"]
        );
        Ok(files)
    }

    fn claims(&self) -> impl Iterator<Item = String> {
        (0..self.hosts.len()).map(|index| format!("state-{}-server-{index}", self.name))
    }

    /// New Secrets would replace the last copy of the old ones, which running pods have.
    async fn ensure_unmarked(&self, claims: &Api<PersistentVolumeClaim>) -> anyhow::Result<()> {
        for name in self.claims() {
            let claim = claims.get_opt(&name).await?;
            if let Some(cluster) = claim.as_ref().and_then(|claim| claim.annotations().get(CLUSTER_MARK)) {
                bail!(
                    "the claim {name} has data of the cluster {cluster}, whose Secrets are gone; restore the Secret {}-authority",
                    self.name
                );
            }
        }
        Ok(())
    }

    async fn mark(&self, claims: &Api<PersistentVolumeClaim>, cluster: &Value) -> anyhow::Result<()> {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {CLUSTER_MARK: cluster}}}));
        for name in self.claims() {
            if claims.get_opt(&name).await?.is_some() {
                claims.patch(&name, &PatchParams::default(), &patch).await?;
            }
        }
        Ok(())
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
    async fn prepare_root(&self, files: &Files, warn: impl AsyncFn(String)) -> anyhow::Result<()> {
        let (dir, admin) = (tempfile::tempdir()?, below(files, "admin_tls_"));
        for name in IDENTITY_FILES {
            let file = admin
                .get(name)
                .with_context(|| format!("the Secret of the servers lacks the administrator's {name}"))?;
            std::fs::write(dir.path().join(name), &file.0)?;
        }
        let servers: Vec<String> = self.hosts.iter().map(|host| format!("{host}:{METADATA_PORT}")).collect();
        let access = Access { servers: servers.join(","), identity: dir.path().to_owned() };
        let began = Instant::now();
        let client = loop {
            match access.connect("/").await {
                Ok(client) => break client,
                Err(error) if began.elapsed() > START_TIME => warn(format!("{error:#}")).await,
                Err(error) => tracing::info!("waiting for the servers: {error:#}"),
            }
            tokio::time::sleep(CONNECT_PAUSE).await;
        };
        if client.metadata(&self.root).await.is_err_and(|error| error.errno() == libc::ENOENT) {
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
