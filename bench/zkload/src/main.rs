//! A load generator for any server of ZooKeeper's protocol. `bench/zookeeper` runs it on zabfs and on ZooKeeper.
//!
//! ```text
//! zkload --servers 127.0.0.1:2181,127.0.0.1:2182 --sessions 10 --pipeline 100 --op create
//! ```

use std::num::NonZeroUsize;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use clap::{Parser, ValueEnum};
use futures_util::future::try_join_all;
use zookeeper_client::{Acls, Client, CreateMode, CreateOptions, Error};

/// Requests that are not measured, before those that are.
const WARM_UP: Duration = Duration::from_secs(1);
/// Requests in flight while znodes are made or removed.
const BATCH: usize = 500;
const PERSISTENT: CreateOptions<'static> = CreateMode::Persistent.with_acls(Acls::anyone_all());

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Op {
    Create,
    Set,
    Get,
    /// One set to nine gets
    Mixed,
}

/// Measures operations per second and their latency, and prints them as JSON.
#[derive(Clone, Parser)]
struct Options {
    /// Session N uses only server N modulo their number
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2181")]
    servers: Vec<String>,
    /// Sessions, each with its own connection
    #[arg(long, default_value = "1")]
    sessions: NonZeroUsize,
    /// Requests in flight per session
    #[arg(long, default_value = "1")]
    pipeline: NonZeroUsize,
    #[arg(long, value_enum, default_value_t = Op::Create)]
    op: Op,
    /// Measured seconds, after one of warm-up
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Bytes of data per znode
    #[arg(long, default_value_t = 100)]
    size: usize,
    /// Znodes that set and get work on
    #[arg(long, default_value = "1000")]
    keys: NonZeroUsize,
    /// The parent of all znodes; it must not exist
    #[arg(long, default_value = "/zkload")]
    root: String,
    /// Leave the znodes there
    #[arg(long)]
    no_cleanup: bool,
}

/// What one sequence of requests has measured.
#[derive(Default)]
struct Measured {
    latencies: Vec<Duration>,
    errors: u64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let mut clients = Vec::new();
    for server in options.servers.iter().cycle().take(options.sessions.get()) {
        clients.push(Client::connect(server).await.with_context(|| format!("connect to {server}"))?);
    }
    prepare(&clients, &options).await.with_context(|| format!("create {}", options.root))?;

    let begin = Instant::now() + WARM_UP;
    let mut lanes = Vec::new();
    for (session, client) in clients.iter().enumerate() {
        for lane in 0..options.pipeline.get() {
            lanes.push(tokio::spawn(measure(client.clone(), options.clone(), session, lane, begin)));
        }
    }
    let lanes = try_join_all(lanes).await?;
    let mut latencies: Vec<Duration> = lanes.iter().flat_map(|lane| &lane.latencies).copied().collect();
    latencies.sort_unstable();
    let percentile =
        |percent: usize| latencies.get(latencies.len() * percent / 100).map(|time| time.as_secs_f64() * 1e3);
    let report = serde_json::json!({
        "ops_per_s": latencies.len() as f64 / f64::from(options.seconds),
        "p50_ms": percentile(50),
        "p99_ms": percentile(99),
        "errors": lanes.iter().map(|lane| lane.errors).sum::<u64>(),
    });
    println!("{report}");
    if !options.no_cleanup {
        remove(&clients[0], &options.root).await.with_context(|| format!("remove {}", options.root))?;
    }
    Ok(())
}

/// Creates a parent for each session's znodes, and the znodes that are read and set.
async fn prepare(clients: &[Client], options: &Options) -> Result<(), Error> {
    let (root, data) = (&options.root, vec![b'x'; options.size]);
    let mut paths = vec![root.clone(), format!("{root}/k")];
    paths.extend((0..clients.len()).map(|session| format!("{root}/s{session}")));
    clients[0].create(&paths.remove(0), b"", &PERSISTENT).await?;
    if options.op != Op::Create {
        paths.extend((0..options.keys.get()).map(|key| format!("{root}/k/{key:08}")));
    }
    for batch in paths.chunks(BATCH) {
        try_join_all(batch.iter().map(|path| clients[0].create(path, &data, &PERSISTENT))).await?;
    }
    // A follower may not have the znodes yet.
    try_join_all(clients.iter().map(|client| client.sync(root))).await.map(drop)
}

/// Sends one request after the other, and times those that end in the measured interval.
async fn measure(client: Client, options: Options, session: usize, lane: usize, begin: Instant) -> Measured {
    let end = begin + Duration::from_secs(options.seconds.into());
    let (root, data, mut measured) = (&options.root, vec![b'x'; options.size], Measured::default());
    let first = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.subsec_nanos() as usize);
    for number in 0_usize.. {
        let sent = Instant::now();
        if sent >= end {
            break;
        }
        let key = || format!("{root}/k/{:08}", (first + number * 7919) % options.keys);
        let result = match options.op {
            Op::Create => {
                let path = format!("{root}/s{session}/{lane:03}-{number:09}");
                client.create(&path, &data, &PERSISTENT).await.map(drop)
            }
            Op::Get => client.get_data(&key()).await.map(drop),
            Op::Mixed if !(lane + number).is_multiple_of(10) => client.get_data(&key()).await.map(drop),
            Op::Set | Op::Mixed => client.set_data(&key(), &data, None).await.map(drop),
        };
        let answered = Instant::now();
        match result {
            Ok(()) if (begin..=end).contains(&answered) => measured.latencies.push(answered - sent),
            Ok(()) => {}
            Err(_) => {
                measured.errors += 1;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    measured
}

/// Deletes what [`prepare`] and [`measure`] have created.
async fn remove(client: &Client, root: &str) -> Result<(), Error> {
    for parent in client.list_children(root).await? {
        let parent = format!("{root}/{parent}");
        for batch in client.list_children(&parent).await?.chunks(BATCH) {
            try_join_all(batch.iter().map(|child| client.delete(&format!("{parent}/{child}"), None))).await?;
        }
        client.delete(&parent, None).await?;
    }
    client.delete(root, None).await
}
