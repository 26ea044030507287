//! Runs a single Valkey server that syncs every write, and implements the Redis commands that the
//! load needs. It is the reference for one node without replication.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::TcpStream;

use crate::failure::Failure;
use crate::peer::{find, version};
use crate::process::{Process, START_DEADLINE, free_ports};

/// Longest value accepted in a reply; a larger length means that framing was lost.
const BULK_BYTES_MAX: usize = 64 << 20;

/// A running Valkey server. Dropping it kills the server and removes its data.
pub struct Redis {
    process: Process,
    address: SocketAddr,
    _dir: TempDir,
}

impl Redis {
    /// Starts a server and waits until it answers.
    pub async fn start(dir: &Path) -> Result<Redis, Failure> {
        let program = find("valkey-server")?;
        let dir = tempfile::Builder::new().prefix("coracle-bench-redis-").tempdir_in(dir);
        let dir = dir.map_err(Failure::of("make a directory"))?;
        let address = free_ports(Ipv4Addr::LOCALHOST.into(), 1)?[0];
        let args = [
            ["--bind".to_owned(), address.ip().to_string()],
            ["--port".to_owned(), address.port().to_string()],
            ["--dir".to_owned(), dir.path().display().to_string()],
            ["--appendonly".to_owned(), "yes".to_owned()],
            ["--appendfsync".to_owned(), "always".to_owned()],
            ["--save".to_owned(), String::new()],
        ];
        let args = args.into_iter().flatten().collect::<Vec<_>>();
        let mut process = Process::start(&program, &args, dir.path().join("log"))?;
        let answers =
            || async move { Connection::new(address).get(Bytes::from("ready")).await.is_ok() };
        process.wait_for(Instant::now() + START_DEADLINE, answers).await?;
        Ok(Redis { process, address, _dir: dir })
    }

    /// Returns the version.
    pub fn version() -> String {
        find("valkey-server").map_or("none".to_owned(), |program| version(&program))
    }

    /// Returns only the number of the version.
    pub fn number() -> String {
        let version = Redis::version();
        version.split(' ').find_map(|word| word.strip_prefix("v=")).unwrap_or("unknown").to_owned()
    }

    /// Returns the server's address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a client with its own connection.
    pub fn connection(&self) -> Connection {
        Connection::new(self.address)
    }

    /// Returns the server's CPU time.
    pub fn cpu_time(&self) -> Duration {
        self.process.cpu_time()
    }
}

/// A Redis client. Each clone opens its own connection on first use.
pub struct Connection {
    address: SocketAddr,
    stream: Option<BufStream<TcpStream>>,
}

impl Clone for Connection {
    fn clone(&self) -> Connection {
        Connection::new(self.address)
    }
}

impl Connection {
    fn new(address: SocketAddr) -> Connection {
        Connection { address, stream: None }
    }

    /// Sends `GET`.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, String> {
        match self.call(&[Bytes::from_static(b"GET"), key]).await? {
            Reply::Bulk(value) => Ok(value),
            other => Err(format!("{other:?}")),
        }
    }

    /// Sends `MGET`.
    pub async fn get_many(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>, String> {
        match self.call(&[vec![Bytes::from_static(b"MGET")], keys].concat()).await? {
            Reply::Array(values) => Ok(values),
            other => Err(format!("{other:?}")),
        }
    }

    /// Sends `MSET`.
    pub async fn put(&mut self, entries: Vec<(Bytes, Bytes)>) -> Result<(), String> {
        let mut command = vec![Bytes::from_static(b"MSET")];
        command.extend(entries.into_iter().flat_map(|(key, value)| [key, value]));
        match self.call(&command).await? {
            Reply::Line(line) if line == "+OK" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    async fn call(&mut self, command: &[Bytes]) -> Result<Reply, String> {
        let answer = self.exchange(command).await;
        if answer.is_err() {
            // Reconnect, or the next command would read this command's reply.
            self.stream = None;
        }
        answer.map_err(|error| error.to_string())
    }

    async fn exchange(&mut self, command: &[Bytes]) -> std::io::Result<Reply> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let stream = TcpStream::connect(self.address).await?;
                stream.set_nodelay(true)?;
                self.stream.insert(BufStream::new(stream))
            }
        };
        stream.write_all(&encode(command)).await?;
        stream.flush().await?;
        let line = read_line(stream).await?;
        if let Some(Ok(count)) = line.strip_prefix('*').map(str::parse::<usize>) {
            let mut values = Vec::new();
            for _ in 0..count {
                let line = read_line(stream).await?;
                values.push(read_bulk(stream, &line).await?);
            }
            return Ok(Reply::Array(values));
        }
        match line.starts_with('$') {
            true => Ok(Reply::Bulk(read_bulk(stream, &line).await?)),
            false => Ok(Reply::Line(line)),
        }
    }
}

async fn read_line(stream: &mut BufStream<TcpStream>) -> std::io::Result<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    line.truncate(line.trim_end().len());
    Ok(line)
}

/// Reads the value whose length `line` has announced.
async fn read_bulk(
    stream: &mut BufStream<TcpStream>,
    line: &str,
) -> std::io::Result<Option<Bytes>> {
    if line == "$-1" {
        return Ok(None);
    }
    let length = line.strip_prefix('$').and_then(|length| length.parse::<usize>().ok());
    let length = length.filter(|length| *length <= BULK_BYTES_MAX);
    let length = length.ok_or_else(|| std::io::Error::other("invalid bulk length"))?;
    let mut value = vec![0; length + 2];
    stream.read_exact(&mut value).await?;
    value.truncate(length);
    Ok(Some(value.into()))
}

#[derive(Debug)]
enum Reply {
    Line(String),
    Bulk(Option<Bytes>),
    Array(Vec<Option<Bytes>>),
}

fn encode(command: &[Bytes]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", command.len()).into_bytes();
    for part in command {
        bytes.extend_from_slice(format!("${}\r\n", part.len()).as_bytes());
        bytes.extend_from_slice(part);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn commands_and_replies_follow_the_redis_protocol() {
        assert_eq!(encode(&["GET".into(), "k".into()]), b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut port = Connection::new(listener.local_addr().unwrap());
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let array = "*2\r\n$-1\r\n$1\r\nb\r\n";
            for answer in [array, "$3\r\na\r\n\r\n", "$-1\r\n", "+OK\r\n", "-ERR no\r\n"] {
                let mut asked = [0; 256];
                assert!(stream.read(&mut asked).await.unwrap() > 0);
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        let found = port.get_many(vec!["j".into(), "k".into()]).await;
        assert_eq!(found, Ok(vec![None, Some("b".into())]));
        assert_eq!(port.get("k".into()).await, Ok(Some("a\r\n".into())));
        assert_eq!(port.get("k".into()).await, Ok(None));
        assert_eq!(port.put(vec![("k".into(), "v".into())]).await, Ok(()));
        assert!(port.put(vec![("k".into(), "v".into())]).await.is_err_and(|e| e.contains("no")));
        server.await.unwrap();
    }
}
