//! Copies a file into a cluster and out again: `copy CLUSTERDIR SOURCE PATH TARGET`.

use fs_client::client::{Client, OpenOptions};
use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [cluster, source, path, target] =
        <[String; 4]>::try_from(arguments).map_err(|_| "usage: copy CLUSTERDIR SOURCE PATH TARGET")?;
    let client = Client::builder(cluster).connect().await?;

    // The file gets its name when it is complete and on stable storage.
    let part = format!("{path}.part");
    let file = client.open(&part, OpenOptions::new().write(true).create_new(true)).await?;
    let size = file.write_from(0, tokio::fs::File::open(source).await?).await?;
    file.sync().await?;
    file.close().await?;
    client.rename(&part, &path).await?;

    // Handles can move to other tasks and threads.
    let file = client.open(&path, OpenOptions::new().read(true)).await?;
    let sink = tokio::fs::File::create(target).await?;
    tokio::spawn(async move { file.read_into(0, sink).await }).await??;

    client.close().await?;
    println!("copied {size} bytes in and out");
    Ok(())
}
