//! Replaces the authority of the chart's servers.
//!
//! The Secret `NAME-authority` is the directory of a cluster that was set up by hand. This runs `zabfs cert rotate-ca` on a copy of it
//! again and again. After each run it saves that Secret, and then hands the certificates to the pods through the other Secrets.

use super::{Arguments, DERIVED, Files, collect};
use anyhow::Context as _;
use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use std::path::Path;
use std::time::{Duration, Instant};

/// The annotation of the authority's Secret that counts its finished rotations.
const MARK: &str = "zabfs/authority-generation";
const PAUSE: Duration = Duration::from_secs(3);
/// kubelet takes about a minute to update a pod's Secret. A step that waits longer causes Events.
const STEP_TIME: Duration = Duration::from_secs(150);

#[derive(Debug, Args)]
pub(super) struct Rotation {
    /// Replace the authority, unless it has this generation or a later one
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    authority_generation: u32,
    /// Its key is stolen
    #[arg(long)]
    compromised: bool,
    /// Do not wait for these hosts or certificates, separated by commas
    #[arg(long, value_name = "NAMES", default_value = "")]
    without: String,
}

fn unpack(files: &Files, dir: &Path) -> anyhow::Result<()> {
    for (key, contents) in files {
        let path = dir.join(key.replace('_', "/"));
        path.parent().map(std::fs::create_dir_all).transpose()?;
        std::fs::write(path, &contents.0)?;
    }
    Ok(())
}

impl Arguments {
    /// Returns when the authority has the wanted generation.
    pub(super) async fn rotate(&self, api: &Api<Secret>, warn: impl AsyncFn(String)) -> anyhow::Result<()> {
        let (name, wanted) = (format!("{}-authority", self.name), self.rotation.authority_generation);
        if wanted == 0 {
            return Ok(());
        }
        let mut changed = Instant::now();
        loop {
            let mut secret =
                api.get(&name).await.with_context(|| format!("a rotation needs the Secret {name}"))?;
            if secret.annotations().get(MARK).and_then(|done| done.parse().ok()) >= Some(wanted) {
                break;
            }
            let before = secret.data.take().unwrap_or_default();
            self.hand_out(api, &before).await?;
            let (after, result) = self.step(&before).await?;
            if result.is_ok() {
                secret.annotations_mut().insert(MARK.to_owned(), wanted.to_string());
            }
            if result.is_ok() || after != before {
                // This fails if another Job has changed the Secret meanwhile.
                api.replace(&name, &PostParams::default(), &Secret { data: Some(after.clone()), ..secret })
                    .await?;
                self.hand_out(api, &after).await?;
                changed = Instant::now();
            }
            match result {
                Ok(()) => break,
                Err(error) if changed.elapsed() > STEP_TIME => warn(format!("{error:#}")).await,
                Err(error) => tracing::info!("{error:#}"),
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns the files after one run of the command, and whether that has finished the rotation.
    async fn step(&self, files: &Files) -> anyhow::Result<(Files, anyhow::Result<()>)> {
        let (dir, mut after) = (tempfile::tempdir()?, Files::new());
        unpack(files, dir.path())?;
        let (site, without) =
            (format!("--dir={}", dir.path().display()), format!("--without={}", self.rotation.without));
        let mut command = vec!["cert", "rotate-ca", "--timeout=0", &site, &without];
        command.extend(self.rotation.compromised.then_some("--compromised"));
        let result = self.zabfs(&command).await;
        collect(dir.path(), "", &mut after)?;
        after.retain(|key, _| !key.starts_with("locks_"));
        Ok((after, result))
    }

    /// Brings the certificates in the pods' Secrets up to date.
    async fn hand_out(&self, api: &Api<Secret>, all: &Files) -> anyhow::Result<()> {
        for part in DERIVED {
            let (name, prefix) = (
                format!("{}-{part}", self.name),
                if part == "servers" { String::new() } else { format!("{part}_tls_") },
            );
            let old = api.get(&name).await?;
            let mut new = old.clone();
            for (key, contents) in new.data.iter_mut().flatten().filter(|(key, _)| key.ends_with(".pem")) {
                all.get(&format!("{prefix}{key}")).into_iter().for_each(|newer| contents.clone_from(newer));
            }
            if new != old {
                api.replace(&name, &PostParams::default(), &new)
                    .await
                    .with_context(|| format!("cannot update the Secret {name}"))?;
            }
        }
        Ok(())
    }
}
