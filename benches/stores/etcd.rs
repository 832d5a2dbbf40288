//! A gRPC client for etcd. The messages declare only the `etcdserverpb` fields that it uses.

use std::net::SocketAddr;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use prost::Message;

use crate::{Client, LOCK_TTL_SECONDS, Operation, Result, Version, connect};

/// The length of the flag and the size that gRPC puts before a message.
const PREFIX_BYTES: usize = 5;
/// Large enough that HTTP/2 flow control never limits etcd's throughput.
const WINDOW_BYTES: u32 = 1 << 28;
/// `Compare.CompareTarget.MOD`.
const TARGET_MOD: i32 = 2;

#[derive(Message)]
struct KeyRequest {
    #[prost(string, tag = "1")]
    key: String,
    /// The value of a Put. In a Range this is the end of the range, which stays empty.
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
    /// Only in a Put.
    #[prost(int64, tag = "3")]
    lease: i64,
    /// Only in a Range.
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Message)]
struct TxnRequest {
    #[prost(message, required, tag = "1")]
    compare: Compare,
    #[prost(message, required, tag = "2")]
    success: RequestOp,
}

/// True if the key was last changed at this revision.
#[derive(Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(string, tag = "3")]
    key: String,
    #[prost(int64, optional, tag = "6")]
    mod_revision: Option<i64>,
}

#[derive(Message)]
struct RequestOp {
    #[prost(message, tag = "2")]
    put: Option<KeyRequest>,
}

#[derive(Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, required, tag = "1")]
    header: ResponseHeader,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Message)]
struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    ttl: i64,
}

#[derive(Message)]
struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    id: i64,
}

/// A connection to one member. Its clones share it.
#[derive(Clone)]
pub(crate) struct Grpc {
    sender: SendRequest<Bytes>,
    /// The lease shared by this client's locks, as in an etcd session, or 0 before the first lock.
    lease: i64,
}

impl Grpc {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self> {
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(connect(address).await?)
            .await?;
        tokio::spawn(connection);
        Ok(Self { sender, lease: 0 })
    }

    async fn call(&mut self, method: &'static str, message: impl Message) -> Result<Bytes> {
        let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.encoded_len());
        frame.put_u8(0);
        frame.put_u32(message.encoded_len().try_into()?);
        message.encode(&mut frame)?;
        let request = http::Request::post(http::Uri::from_static(method))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        std::future::poll_fn(|context| self.sender.poll_ready(context)).await?;
        let (response, mut stream) = self.sender.send_request(request.body(())?, false)?;
        stream.send_data(frame.freeze(), true)?;
        let (head, mut body) = response.await?.into_parts();
        let mut reply = BytesMut::new();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            reply.extend_from_slice(&data);
        }
        let status = body.trailers().await?.unwrap_or(head.headers);
        if status.get("grpc-status").is_none_or(|code| code != "0") {
            return Err(format!("{method}: {status:?}").into());
        }
        reply.advance(PREFIX_BYTES);
        Ok(reply.freeze())
    }

    /// Reads a key. A missing key is returned with revision 0 and an empty value.
    async fn range(&mut self, key: &str, is_safe: bool) -> Result<KeyValue> {
        let request =
            KeyRequest { key: key.into(), serializable: !is_safe, ..KeyRequest::default() };
        let reply = self.call("http://etcd/etcdserverpb.KV/Range", request).await?;
        Ok(RangeResponse::decode(reply)?.kvs.pop().unwrap_or_default())
    }
}

impl Client for Grpc {
    async fn put(&mut self, key: &str, value: &[u8], _: Operation) -> Result<()> {
        let request = KeyRequest { key: key.into(), value: value.into(), ..KeyRequest::default() };
        self.call("http://etcd/etcdserverpb.KV/Put", request).await.map(drop)
    }

    async fn get(&mut self, key: &str, is_safe: bool) -> Result<usize> {
        Ok(self.range(key, is_safe).await?.value.len())
    }

    async fn version(&mut self, key: &str) -> Result<Version> {
        Ok(self.range(key, true).await?.mod_revision.to_le_bytes().into())
    }

    async fn swap(&mut self, key: &str, version: &[u8], value: &[u8]) -> Result<Version> {
        let mod_revision = Some(i64::from_le_bytes(version.try_into()?));
        let put = Some(KeyRequest {
            key: key.into(),
            value: value.into(),
            lease: self.lease,
            ..KeyRequest::default()
        });
        let compare = Compare { target: TARGET_MOD, key: key.into(), mod_revision };
        let swap = TxnRequest { compare, success: RequestOp { put } };
        match TxnResponse::decode(self.call("http://etcd/etcdserverpb.KV/Txn", swap).await?)? {
            TxnResponse { succeeded: true, header } => Ok(header.revision.to_le_bytes().into()),
            _ => Err(format!("{key} is not at the expected revision").into()),
        }
    }

    /// Like etcd's `Mutex` without contention: a Txn that creates the key, and a plain delete.
    async fn lock_cycle(&mut self, key: &str, holder: &[u8]) -> Result<()> {
        if self.lease == 0 {
            // Long enough for any run, so that no keep-alive is needed.
            let grant = LeaseGrantRequest { ttl: 100 * LOCK_TTL_SECONDS };
            let reply = self.call("http://etcd/etcdserverpb.Lease/LeaseGrant", grant).await?;
            self.lease = LeaseGrantResponse::decode(reply)?.id;
        }
        self.swap(key, &0_i64.to_le_bytes(), holder).await?;
        let delete = KeyRequest { key: key.into(), ..KeyRequest::default() };
        self.call("http://etcd/etcdserverpb.KV/DeleteRange", delete).await.map(drop)
    }

    /// etcd has no increment, so this reads and swaps. The swap detects a stale read.
    async fn add(&mut self, key: &str, _: Operation) -> Result<u64> {
        let KeyValue { mod_revision, value } = self.range(key, false).await?;
        let sum = if value.is_empty() { 1 } else { str::from_utf8(&value)?.parse::<u64>()? + 1 };
        self.swap(key, &mod_revision.to_le_bytes(), sum.to_string().as_bytes()).await.map(|_| sum)
    }
}
