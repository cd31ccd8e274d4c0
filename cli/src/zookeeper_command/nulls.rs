//! Tells the source's null data from empty data, which its client library does not. This takes a session of its own.

use anyhow::{Context, bail, ensure};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use zookeeper::codes::{error, opcode, xid};
use zookeeper::jute::{Reader, Writer};

const SESSION_TIMEOUT_MS: i32 = 30_000;
/// For one exchange.
const PATIENCE: Duration = Duration::from_secs(30);
/// Rounds through the servers.
const ROUNDS_MAX: usize = 3;
/// A znode that was empty a moment ago has a far shorter reply.
const REPLY_BYTES_MAX: u32 = 64 << 20;

pub(super) struct Nulls {
    servers: Vec<String>,
    credentials: Vec<String>,
    session: Mutex<Option<BufReader<TcpStream>>>,
}

impl Nulls {
    pub(super) fn new(servers: &str, credentials: &[String]) -> Self {
        let address = |server: &str| {
            let server = server.strip_prefix("tcp://").unwrap_or(server);
            let has_port = server.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            if has_port { server.to_owned() } else { format!("{server}:2181") }
        };
        Self {
            servers: servers.split(',').map(address).collect(),
            credentials: credentials.to_vec(),
            session: Mutex::default(),
        }
    }

    /// Whether each of these znodes exists and has null data.
    pub(super) async fn read(&self, paths: &[String]) -> anyhow::Result<Vec<bool>> {
        let mut session = self.session.lock().await;
        let mut last = anyhow::Ok(Vec::new());
        for server in self.servers.iter().cycle().take(if paths.is_empty() {
            0
        } else {
            ROUNDS_MAX * self.servers.len()
        }) {
            let attempt = async {
                let mut stream = match session.take() {
                    Some(stream) => stream,
                    None => self.open(server).await?,
                };
                let nulls = ask(&mut stream, paths).await?;
                *session = Some(stream);
                Ok(nulls)
            };
            last = timeout(PATIENCE, attempt).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
            if last.is_ok() {
                break;
            }
        }
        last.context("cannot read the data of empty znodes from the source")
    }

    /// Ends the session. If that fails, it expires.
    pub(super) async fn close(&self) {
        if let Some(mut stream) = self.session.lock().await.take() {
            let mut out = Vec::new();
            Writer::frame(&mut out).int(1).int(opcode::CLOSE);
            if stream.write_all(&out).await.is_ok() {
                let _ = timeout(Duration::from_secs(1), frame(&mut stream)).await;
            }
        }
    }

    async fn open(&self, server: &str) -> anyhow::Result<BufReader<TcpStream>> {
        let (mut stream, mut out) = (BufReader::new(TcpStream::connect(server).await?), Vec::new());
        Writer::frame(&mut out).int(0).long(0).int(SESSION_TIMEOUT_MS).long(0).buffer(Some(&[0; 16]));
        stream.write_all(&std::mem::take(&mut out)).await?;
        frame(&mut stream).await?;
        for line in &self.credentials {
            Writer::frame(&mut out).int(xid::AUTH).int(opcode::AUTH).int(0).string("digest").string(line);
        }
        Writer::frame(&mut out).int(1).int(opcode::SYNC).string("/");
        stream.write_all(&out).await?;
        for _ in 0..=self.credentials.len() {
            frame(&mut stream).await?;
        }
        Ok(stream)
    }
}

async fn ask(stream: &mut BufReader<TcpStream>, paths: &[String]) -> anyhow::Result<Vec<bool>> {
    let mut out = Vec::new();
    for (number, path) in (1..).zip(paths) {
        Writer::frame(&mut out).int(number).int(opcode::GET_DATA).string(path).bool(false);
    }
    stream.write_all(&out).await?;
    let mut nulls = Vec::with_capacity(paths.len());
    for (number, _) in (1..).zip(paths) {
        let reply = frame(stream).await?;
        let mut fields = Reader::new(&reply);
        nulls.push(match (fields.int()? == number, fields.long()?, fields.int()?) {
            (true, _, error::OK) => fields.buffer()?.is_none(),
            (true, _, error::NO_NODE | error::NO_AUTH) => false,
            (true, _, code) => bail!("it answers with the error {code}"),
            (false, ..) => bail!("its replies are out of order"),
        });
    }
    Ok(nulls)
}

async fn frame(stream: &mut BufReader<TcpStream>) -> anyhow::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    ensure!(length <= REPLY_BYTES_MAX, "it sends a reply of {length} bytes");
    let mut body = vec![0; length as usize];
    stream.read_exact(&mut body).await?;
    Ok(body)
}
