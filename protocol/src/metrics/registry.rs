//! The servers and mounts of this process that can be scraped.

use super::Metrics;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::{mpsc, oneshot};

type Source = mpsc::Sender<oneshot::Sender<Metrics>>;

static SOURCES: Mutex<Vec<Source>> = Mutex::new(Vec::new());

/// Answers every [`gather`] with `collect`, on the caller's thread, until the future is dropped.
pub async fn offer(collect: impl Fn() -> Metrics) {
    let (source, mut scrapes) = mpsc::channel(1);
    sources().push(source);
    while let Some(scrape) = scrapes.recv().await {
        // The scrape may have timed out.
        let _ = scrape.send(collect());
    }
}

/// The metrics of everything in this process that [offers](offer) some. It waits for their threads.
pub async fn gather() -> Metrics {
    let (sources, mut all) = (sources().clone(), Metrics::default());
    for source in sources {
        let (scrape, answer) = oneshot::channel();
        if source.send(scrape).await.is_ok()
            && let Ok(metrics) = answer.await
        {
            all.merge(metrics);
        }
    }
    all
}

fn sources() -> MutexGuard<'static, Vec<Source>> {
    let mut sources = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    sources.retain(|source| !source.is_closed());
    sources
}
