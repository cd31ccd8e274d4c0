//! The quotas and schedules of a tree. They belong to directories, so a copy that takes its place needs them again.

use crate::snapshot_command::catalog::Catalog;
use crate::tree_command::path::directory_at;
use anyhow::{Context as _, Result};
use protocol::coordination::watch::is_within;
use protocol::quota::{LimitsChange, Report};
use protocol::snapshot::Schedule;
use std::collections::BTreeSet;

pub(super) struct Rules {
    quotas: Vec<Report>,
    schedules: Vec<Schedule>,
}

impl Rules {
    pub(super) async fn below(catalog: &Catalog, top: &[u8]) -> Result<Self> {
        let (mut quotas, mut schedules) = (catalog.meta.quotas().await?, catalog.schedules().await?);
        quotas.retain(|quota| quota.path.as_ref().is_some_and(|path| is_within(path, top)));
        schedules.retain(|schedule| is_within(&schedule.path, top));
        Ok(Self { quotas, schedules })
    }

    pub(super) fn quota_inodes(&self) -> BTreeSet<u64> {
        self.quotas.iter().map(|quota| quota.directory.0).collect()
    }

    /// Gives them to the directories that have their paths now.
    pub(super) async fn set_again(&self, catalog: &Catalog) -> Result<()> {
        for Report { path, limits, .. } in &self.quotas {
            if let Ok(directory) = directory_at(&catalog.meta, path.as_deref().unwrap_or_default()).await {
                let change = LimitsChange::new(Some(limits.bytes), Some(limits.inodes));
                catalog
                    .meta
                    .set_quota(directory, change)
                    .await
                    .context("it is restored, but lacks a quota")?;
            }
        }
        for Schedule { path, keep, .. } in &self.schedules {
            if let Ok(directory) = directory_at(&catalog.meta, path).await {
                catalog
                    .set_schedule(path, Some(directory), keep)
                    .await
                    .context("it is restored, but lacks a schedule")?;
            }
        }
        Ok(())
    }
}
