//! etcd by gRPC. The messages have only the fields of `etcdserverpb` that are used here.

use std::net::SocketAddr;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use prost::Message;

use crate::{Client, Result, connect};

/// The length of the flag and the size that gRPC puts before a message.
const PREFIX_BYTES: usize = 5;
/// The flow control of HTTP/2 must not be what limits etcd.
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
    #[prost(message, required, tag = "3")]
    failure: RequestOp,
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
    #[prost(message, tag = "1")]
    range: Option<KeyRequest>,
    #[prost(message, tag = "2")]
    put: Option<KeyRequest>,
}

#[derive(Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, required, tag = "3")]
    response: ResponseOp,
}

#[derive(Message)]
struct ResponseOp {
    #[prost(message, required, tag = "1")]
    range: RangeResponse,
}

/// A connection to one member. Its clones share it.
#[derive(Clone)]
pub(crate) struct Grpc(SendRequest<Bytes>);

impl Grpc {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self> {
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(connect(address).await?)
            .await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    async fn call(&mut self, method: &'static str, message: impl Message) -> Result<Bytes> {
        let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.encoded_len());
        frame.put_u8(0);
        frame.put_u32(message.encoded_len().try_into()?);
        message.encode(&mut frame)?;
        let request = http::Request::post(http::Uri::from_static(method))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        std::future::poll_fn(|context| self.0.poll_ready(context)).await?;
        let (response, mut stream) = self.0.send_request(request.body(())?, false)?;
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
}

impl Client for Grpc {
    async fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        let request = KeyRequest { key: key.into(), value: value.into(), serializable: false };
        self.call("http://etcd/etcdserverpb.KV/Put", request).await.map(drop)
    }

    async fn get(&mut self, key: &str, is_safe: bool) -> Result<usize> {
        let request = KeyRequest { key: key.into(), value: Vec::new(), serializable: !is_safe };
        let reply = self.call("http://etcd/etcdserverpb.KV/Range", request).await?;
        Ok(RangeResponse::decode(reply)?.kvs.first().ok_or("a key is missing")?.value.len())
    }

    /// etcd cannot add, so this swaps until it is first. A failed swap returns the new value.
    async fn add(&mut self, key: &str) -> Result<u64> {
        let request = |value| KeyRequest { key: key.into(), value, serializable: false };
        let reply = self.call("http://etcd/etcdserverpb.KV/Range", request(Vec::new())).await?;
        let mut found = RangeResponse::decode(reply)?;
        loop {
            let (revision, sum) = match found.kvs.first() {
                Some(old) => (old.mod_revision, str::from_utf8(&old.value)?.parse::<u64>()? + 1),
                None => (0, 1),
            };
            let swap = TxnRequest {
                compare: Compare {
                    target: TARGET_MOD,
                    key: key.into(),
                    mod_revision: Some(revision),
                },
                success: RequestOp { range: None, put: Some(request(sum.to_string().into())) },
                failure: RequestOp { range: Some(request(Vec::new())), put: None },
            };
            let reply = self.call("http://etcd/etcdserverpb.KV/Txn", swap).await?;
            match TxnResponse::decode(reply)? {
                TxnResponse { succeeded: true, .. } => return Ok(sum),
                TxnResponse { response, .. } => found = response.range,
            }
        }
    }
}
