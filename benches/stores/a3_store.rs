//! a3.store by HTTP/1.1, with one connection for each client.

use std::io::Write as _;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::{Client, Result, connect};

pub(crate) struct Http {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Http {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self> {
        Ok(Self { stream: connect(address).await?, buffer: Vec::with_capacity(4096) })
    }

    /// Sends the buffer, and returns what `read` makes of the response's body.
    async fn exchange<T>(&mut self, read: impl FnOnce(&[u8]) -> T) -> Result<T> {
        self.stream.write_all(&self.buffer).await?;
        self.buffer.clear();
        loop {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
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
            if !matches!(response.code, Some(200 | 201)) {
                return Err(String::from_utf8_lossy(&self.buffer).into());
            }
            let result = read(&self.buffer[head..]);
            self.buffer.clear();
            return Ok(result);
        }
    }
}

impl Client for Http {
    async fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        let (buffer, length) = (&mut self.buffer, value.len());
        write!(buffer, "PUT /kv/{key} HTTP/1.1\r\nHost: a3\r\nContent-Length: {length}\r\n\r\n")?;
        buffer.extend_from_slice(value);
        self.exchange(|_| ()).await
    }

    async fn get(&mut self, key: &str, is_safe: bool) -> Result<usize> {
        let query = if is_safe { "" } else { "?consistency=one" };
        write!(self.buffer, "GET /kv/{key}{query} HTTP/1.1\r\nHost: a3\r\n\r\n")?;
        self.exchange(<[u8]>::len).await
    }

    async fn add(&mut self, key: &str) -> Result<u64> {
        write!(self.buffer, "PATCH /kv/{key}?add=1 HTTP/1.1\r\nHost: a3\r\n\r\n")?;
        let receipt: serde_json::Value = self.exchange(|b| serde_json::from_slice(b)).await??;
        Ok(receipt["value"].as_u64().ok_or("the receipt has no sum")?)
    }
}
