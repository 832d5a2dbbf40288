//! An HTTP/1.1 client for a3.store. It uses one connection, or one per node if it follows routes.

use std::collections::HashMap;
use std::io::Write as _;
use std::net::SocketAddr;

use futures_util::future::try_join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::{Client, LOCK_TTL_SECONDS, Operation, Result, Version, connect};

pub(crate) struct Http {
    streams: Vec<TcpStream>,
    /// For each key, the index of the stream that leads to its proposer.
    routes: HashMap<String, usize>,
    buffer: Vec<u8>,
    /// The last `Idempotency-Key` sent. It combines the run, the connection's ports and a counter.
    name: u128,
}

impl Http {
    pub(crate) async fn connect(addresses: &[SocketAddr], run: u64) -> Result<Self> {
        let streams = try_join_all(addresses.iter().copied().map(connect)).await?;
        let ports =
            u128::from(addresses[0].port()) << 16 | u128::from(streams[0].local_addr()?.port());
        Ok(Self {
            streams,
            routes: HashMap::new(),
            name: u128::from(run) << 64 | ports << 32,
            buffer: Vec::with_capacity(4096),
        })
    }

    /// Sends the buffered request, and passes the response's ETag and body to `read`.
    /// Both are empty if a GET returns 404.
    async fn exchange<T>(&mut self, key: &str, read: impl FnOnce(&[u8], &[u8]) -> T) -> Result<T> {
        let is_get = self.buffer.starts_with(b"GET");
        let stream = &mut self.streams[self.routes.get(key).copied().unwrap_or(0)];
        stream.write_all(&self.buffer).await?;
        self.buffer.clear();
        loop {
            if stream.read_buf(&mut self.buffer).await? == 0 {
                return Err("the node closed the connection".into());
            }
            let mut headers = [httparse::EMPTY_HEADER; 24];
            let mut response = httparse::Response::new(&mut headers);
            let httparse::Status::Complete(head) = response.parse(&self.buffer)? else { continue };
            let length = response.headers.iter().find(|header| header.name == "content-length");
            let length: usize =
                str::from_utf8(length.ok_or("no Content-Length")?.value)?.parse()?;
            if self.buffer.len() < head + length {
                continue;
            }
            if let Some(home) = response.headers.iter().find(|header| header.name == "a3-home") {
                let number: usize = str::from_utf8(&home.value[1..])?.parse()?;
                self.routes.insert(key.to_owned(), number - 1);
            }
            let etag = response.headers.iter().find(|header| header.name == "etag");
            let result = match (response.code, etag) {
                (Some(200 | 201), Some(etag)) => read(etag.value, &self.buffer[head..]),
                (Some(404), _) if is_get => read(&[], &[]),
                _ => return Err(String::from_utf8_lossy(&self.buffer).into()),
            };
            self.buffer.clear();
            return Ok(result);
        }
    }

    /// Returns the headers that the client packages add to a conditional write.
    fn package_headers(&mut self) -> String {
        self.name += 1;
        let route = if self.streams.len() > 1 { "A3-Route: true\r\n" } else { "" };
        format!("Idempotency-Key: {:x}\r\nA3-Deadline: {}\r\n{route}", self.name, i64::MAX)
    }

    async fn put_with(
        &mut self,
        key: &str,
        query: &str,
        header: &str,
        value: &[u8],
    ) -> Result<Version> {
        write!(self.buffer, "PUT /kv/{key}{query} HTTP/1.1\r\nHost: a3\r\n{header}")?;
        write!(self.buffer, "Content-Length: {}\r\n\r\n", value.len())?;
        self.buffer.extend_from_slice(value);
        self.exchange(key, |etag, _| etag.to_vec()).await
    }
}

impl Client for Http {
    async fn put(&mut self, key: &str, value: &[u8], kind: Operation) -> Result<()> {
        self.name += 1;
        let (query, header) = match kind {
            Operation::OrderedPut => ("?consistency=linearizable", String::new()),
            Operation::NamedPut => ("", format!("Idempotency-Key: {:x}\r\n", self.name)),
            _ => ("", String::new()),
        };
        self.put_with(key, query, &header, value).await.map(drop)
    }

    async fn version(&mut self, key: &str) -> Result<Version> {
        write!(self.buffer, "GET /kv/{key} HTTP/1.1\r\nHost: a3\r\n\r\n")?;
        self.exchange(key, |etag, _| etag.to_vec()).await
    }

    async fn swap(&mut self, key: &str, version: &[u8], value: &[u8]) -> Result<Version> {
        let header = match str::from_utf8(version)? {
            "" => "If-None-Match: *\r\n".to_owned(),
            etag => format!("If-Match: {etag}\r\n"),
        };
        self.put_with(key, "", &header, value).await
    }

    async fn get(&mut self, key: &str, is_safe: bool) -> Result<usize> {
        let query = if is_safe { "?consistency=linearizable" } else { "?consistency=one" };
        write!(self.buffer, "GET /kv/{key}{query} HTTP/1.1\r\nHost: a3\r\n\r\n")?;
        self.exchange(key, |_, body| body.len()).await
    }

    async fn lock_cycle(&mut self, key: &str, holder: &[u8]) -> Result<()> {
        let headers = self.package_headers() + "If-None-Match: *\r\n";
        let etag =
            self.put_with(key, &format!("?ttl={LOCK_TTL_SECONDS}s"), &headers, holder).await?;
        let headers = self.package_headers() + "If-Match: " + str::from_utf8(&etag)?;
        write!(self.buffer, "DELETE /kv/{key} HTTP/1.1\r\nHost: a3\r\n{headers}\r\n\r\n")?;
        self.exchange(key, |_, _| ()).await
    }

    async fn add(&mut self, key: &str, kind: Operation) -> Result<u64> {
        let headers =
            if kind == Operation::BusyAdd { self.package_headers() } else { String::new() };
        write!(self.buffer, "PATCH /kv/{key}?add=1 HTTP/1.1\r\nHost: a3\r\n{headers}\r\n")?;
        let receipt: serde_json::Value =
            self.exchange(key, |_, b| serde_json::from_slice(b)).await??;
        Ok(receipt["value"].as_u64().ok_or("the receipt contains no counter value")?)
    }
}
