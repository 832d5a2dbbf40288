//! A RESP client for Valkey. Each client has its own connection to the primary.

use std::io::Write as _;
use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::{Client, LOCK_TTL_SECONDS, Operation, Result, Version, connect};

/// Returns when the primary and one replica have synced. 0 means no timeout.
const WAIT_FOR_DISKS: &[&[u8]] = &[b"WAITAOF", b"1", b"1", b"0"];

pub(crate) struct Resp {
    stream: BufReader<TcpStream>,
    buffer: Vec<u8>,
    line: String,
}

impl Resp {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self> {
        let stream = BufReader::new(connect(address).await?);
        Ok(Self { stream, buffer: Vec::new(), line: String::new() })
    }

    /// Sends commands in one write.
    async fn send(&mut self, commands: &[&[&[u8]]]) -> Result<()> {
        self.buffer.clear();
        for words in commands {
            write!(self.buffer, "*{}\r\n", words.len())?;
            for word in *words {
                write!(self.buffer, "${}\r\n", word.len())?;
                self.buffer.extend_from_slice(word);
                self.buffer.extend_from_slice(b"\r\n");
            }
        }
        Ok(self.stream.write_all(&self.buffer).await?)
    }

    /// Reads a line that begins with `start`, and returns the rest of it.
    async fn expect(&mut self, start: &str) -> Result<&str> {
        self.line.clear();
        self.stream.read_line(&mut self.line).await?;
        let rest = self.line.trim_end().strip_prefix(start);
        Ok(rest.ok_or_else(|| format!("Valkey replied {:?}", self.line))?)
    }

    /// Reads the reply to [`WAIT_FOR_DISKS`].
    async fn expect_synced(&mut self) -> Result<()> {
        for start in ["*2", ":1", ":"] {
            self.expect(start).await?;
        }
        Ok(())
    }
}

impl Client for Resp {
    async fn put(&mut self, key: &str, value: &[u8], _: Operation) -> Result<()> {
        self.send(&[&[b"SET", key.as_bytes(), value], WAIT_FOR_DISKS]).await?;
        self.expect("+OK").await?;
        self.expect_synced().await
    }

    /// Valkey compares the value itself.
    async fn version(&mut self, key: &str) -> Result<Version> {
        let length = self.get(key, true).await?;
        Ok(self.buffer[..length].to_vec())
    }

    async fn swap(&mut self, key: &str, version: &[u8], value: &[u8]) -> Result<Version> {
        let condition: &[&[u8]] = if version.is_empty() { &[b"NX"] } else { &[b"IFEQ", version] };
        self.send(&[&[&[b"SET", key.as_bytes(), value], condition].concat(), WAIT_FOR_DISKS])
            .await?;
        self.expect("+OK").await?;
        self.expect_synced().await.map(|()| value.to_vec())
    }

    async fn lock_cycle(&mut self, key: &str, holder: &[u8]) -> Result<()> {
        let ttl = LOCK_TTL_SECONDS.to_string();
        self.send(&[
            &[b"SET", key.as_bytes(), holder, b"NX", b"EX", ttl.as_bytes()],
            WAIT_FOR_DISKS,
        ])
        .await?;
        self.expect("+OK").await?;
        self.expect_synced().await?;
        self.send(&[&[b"DELIFEQ", key.as_bytes(), holder], WAIT_FOR_DISKS]).await?;
        self.expect(":1").await?;
        self.expect_synced().await
    }

    async fn add(&mut self, key: &str, _: Operation) -> Result<u64> {
        self.send(&[&[b"INCR", key.as_bytes()], WAIT_FOR_DISKS]).await?;
        let sum = self.expect(":").await?.parse()?;
        self.expect_synced().await.map(|()| sum)
    }

    async fn get(&mut self, key: &str, _: bool) -> Result<usize> {
        self.send(&[&[b"GET", key.as_bytes()]]).await?;
        let length: usize = match self.expect("$").await? {
            "-1" => return Ok(0),
            length => length.parse()?,
        };
        self.buffer.resize(length + 2, 0);
        self.stream.read_exact(&mut self.buffer).await?;
        Ok(length)
    }
}
