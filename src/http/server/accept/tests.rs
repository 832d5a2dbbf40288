//! Tests of connections over real sockets: deadlines, limits and the graceful stop.

use super::*;
use axum::response::Sse;
use axum::response::sse::Event;
use axum::{Router, routing};
use std::convert::Infallible;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tower::ServiceExt;

use crate::http::server::guard::LINGER;
use crate::security::ClusterCa;
use crate::system::SystemClock;

impl Handler for Router {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let Ok(response) = self.clone().oneshot(request).await;
        response
    }
}

struct Served {
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    /// Notified when a request for `/slow` or `/never` has begun.
    started: Arc<Notify>,
    server: JoinSet<()>,
}

/// More bytes than the system's buffers can take.
const BIG: usize = 64 * 1024 * 1024;
const STREAM_BYTES: usize = 1024 * 1024;

/// Serves these paths over real sockets:
/// - `/` answers at once, `/slow` after 300 ms, and `/never` never.
/// - `/big` returns [`BIG`] bytes.
/// - `/stream` returns 1 MiB as a stream. Only one such response exists at a time.
/// - `/events` returns ten events within three seconds.
async fn served(options: Options) -> Served {
    let started = Arc::new(Notify::new());
    let slow = {
        let started = Arc::clone(&started);
        async move || {
            started.notify_one();
            tokio::time::sleep(Duration::from_millis(300)).await;
            "slow"
        }
    };
    let never = {
        let started = Arc::clone(&started);
        async move || {
            started.notify_one();
            std::future::pending::<&'static str>().await
        }
    };
    let events = || async {
        let ticks = tokio::time::interval(Duration::from_millis(300));
        let numbered = stream::unfold((ticks, 0), |(mut ticks, count)| async move {
            ticks.tick().await;
            (count < 10).then(|| {
                (Ok::<_, Infallible>(Event::default().data(count.to_string())), (ticks, count + 1))
            })
        });
        Sse::new(numbered)
    };
    let turn = Arc::new(tokio::sync::Mutex::new(()));
    let in_turn = async move || {
        let turn = turn.lock_owned().await;
        let chunk = Ok::<_, Infallible>(vec![7; STREAM_BYTES]);
        Body::from_stream(stream::iter([chunk]).inspect(move |_| _ = &turn))
    };
    let router = Router::new()
        .route("/stream", routing::get(in_turn))
        .route("/", routing::get(|| async { "hi" }))
        .route("/events", routing::get(events))
        .route("/refuse", routing::put(|| async { http::StatusCode::PAYLOAD_TOO_LARGE }))
        .route("/slow", routing::get(slow))
        .route("/never", routing::get(never))
        .route("/big", routing::get(|| async { vec![0u8; BIG] }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let stopped = async {
            let _ = stopped.await;
        };
        serve(listener, router, &options, stopped).await;
    });
    Served { address, stop, started, server }
}

/// Returns timeouts that no busy machine reaches. A test shortens only the one that it is about.
fn patient() -> Options {
    Options {
        header_timeout: Duration::from_secs(60),
        idle_timeout: Duration::from_secs(600),
        write_timeout: Duration::from_secs(60),
        farewell: Duration::ZERO,
        grace: Duration::from_secs(60),
        ..Options::default()
    }
}

/// The first check for an idle connection comes at the header timeout, so that one is short, too.
fn idle_after(idle_timeout: Duration) -> Options {
    Options { header_timeout: idle_timeout, idle_timeout, ..patient() }
}

/// Waits for a future that should complete soon.
async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future)
        .await
        .expect("the future completes in time")
}

async fn open(served: &Served, bytes: &[u8]) -> TcpStream {
    let mut stream = soon(TcpStream::connect(served.address)).await.unwrap();
    soon(stream.write_all(bytes)).await.unwrap();
    stream
}

/// Reads until the server closes the connection.
async fn rest(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = soon(stream.read_to_end(&mut bytes)).await;
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Waits until the server accepts a connection again.
async fn wait_until_accepting(served: &Served) {
    soon(async { while !rest(&mut open(served, GET_AND_CLOSE).await).await.ends_with("hi") {} })
        .await;
}

const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const GET_AND_CLOSE: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";

/// Returns the options of a node that also has HTTPS.
fn with_tls(options: Options) -> Options {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), ClusterCa::create().unwrap()).unwrap();
    let ca = ClusterCa::load(file.path()).unwrap();
    let tls = RestTls::new(ca, &[], None, Arc::new(SystemClock));
    Options { tls: Some(Arc::new(tls)), ..options }
}

#[tokio::test]
async fn unfinished_heads_are_closed_while_others_are_served() {
    let heads: [&[u8]; 4] = [b"", b"P", b"PRI * HT", b"GET / HTTP/1.1\r\nHost: a\r\nX: "];
    unfinished_are_closed(served(patient()).await, &heads).await;
}

#[tokio::test]
async fn unfinished_handshakes_are_closed_while_others_are_served() {
    let beginnings: [&[u8]; 4] = [b"", b"P", &[22], &[22, 3, 1, 1]];
    unfinished_are_closed(served(with_tls(patient())).await, &beginnings).await;
}

async fn unfinished_are_closed(served: Served, beginnings: &[&[u8]]) {
    let mut slow = Vec::new();
    for i in 0..100 {
        slow.push(open(&served, beginnings[i % beginnings.len()]).await);
    }
    assert!(rest(&mut open(&served, GET_AND_CLOSE).await).await.ends_with("hi"));
    skip(patient().header_timeout).await;
    for stream in &mut slow {
        assert_eq!(rest(stream).await, "");
    }
}

#[tokio::test]
async fn idle_connection_outlives_header_timeout() {
    let served = served(patient()).await;
    let mut stream = open(&served, GET).await;
    let mut answer = [0; 512];
    assert!(soon(stream.read(&mut answer)).await.unwrap() > 0);
    skip(2 * patient().header_timeout).await;
    soon(stream.write_all(GET_AND_CLOSE)).await.unwrap();
    assert!(rest(&mut stream).await.ends_with("hi"));
}

#[tokio::test]
async fn connection_is_not_idle_while_events_arrive() {
    let idle_timeout = Duration::from_secs(2);
    let served = served(idle_after(idle_timeout)).await;
    let mut stream = open(&served, b"GET /events HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let response = rest(&mut stream).await;
    assert!(
        response.contains("data: 9\n") && response.ends_with("\r\n0\r\n\r\n"),
        "all events arrive, then the connection is idle: {response}"
    );
}

#[tokio::test]
async fn connection_is_not_idle_while_response_is_sent() {
    let served = served(idle_after(Duration::from_millis(200))).await;
    let mut stream = open(&served, b"GET /big HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let (began, mut bytes, mut piece) = (Instant::now(), 0, vec![0; 4 * 1024 * 1024]);
    // The client reads its response for longer than the idle timeout, and then is idle.
    loop {
        let read = soon(stream.read(&mut piece)).await.unwrap();
        bytes += read;
        if read == 0 {
            break;
        }
        if began.elapsed() < Duration::from_millis(600) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    assert!(bytes > BIG, "{bytes}");
}

#[tokio::test]
async fn idle_connection_is_closed_after_slow_response() {
    let served = served(idle_after(Duration::from_millis(200))).await;
    let mut stream = open(&served, b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert!(rest(&mut stream).await.ends_with("slow"));
}

/// Returns a client of HTTP/2. Each stream has a window of 64 KiB, and the connection a larger one.
async fn http2_client(served: &mut Served) -> h2::client::SendRequest<bytes::Bytes> {
    let mut builder = h2::client::Builder::new();
    let handshake =
        builder.initial_connection_window_size(1 << 24).handshake(open(served, b"").await);
    let (client, connection) = soon(handshake).await.unwrap();
    served.server.spawn(async { drop(connection.await) });
    client
}

fn http2_request(method: &str, path: &str) -> Request<()> {
    Request::builder().method(method).uri(format!("http://a{path}")).body(()).unwrap()
}

async fn http2_body(response: Response<h2::RecvStream>) -> Result<Vec<u8>, h2::Error> {
    let (mut body, mut bytes) = (response.into_body(), Vec::new());
    while let Some(chunk) = soon(body.data()).await.transpose()? {
        body.flow_control().release_capacity(chunk.len())?;
        bytes.extend(chunk);
    }
    Ok(bytes)
}

#[tokio::test]
async fn unread_http2_stream_ends_and_its_connection_stays() {
    let options = Options::default();
    let (write_timeout, mut served) = (options.write_timeout, served(options).await);
    let mut client = http2_client(&mut served).await;
    let mut get = |path| client.send_request(http2_request("GET", path), true).unwrap().0;
    let unread = soon(get("/stream")).await.unwrap();
    let mut next = get("/stream");
    for attempt in 0.. {
        assert!(attempt < 20, "the unread response keeps its turn");
        assert_eq!(http2_body(soon(get("/")).await.unwrap()).await.unwrap(), b"hi");
        if let Poll::Ready(response) = futures_util::poll!(&mut next) {
            assert_eq!(http2_body(response.unwrap()).await.unwrap(), vec![7; STREAM_BYTES]);
            break;
        }
        skip(write_timeout / 3).await;
    }
    assert!(http2_body(unread).await.is_err(), "the client must not take it for complete");
}

#[tokio::test]
async fn http2_client_can_finish_a_rejected_body() {
    let mut served = served(Options::default()).await;
    let mut client = http2_client(&mut served).await;
    let began = Instant::now();
    let (response, mut body) = client.send_request(http2_request("PUT", "/refuse"), false).unwrap();
    assert_eq!(soon(response).await.unwrap().status(), 413);
    // A reset of the first stream would arrive before this response.
    soon(client.send_request(http2_request("GET", "/"), true).unwrap().0).await.unwrap();
    let sent = body.send_data(vec![0; 100].into(), false);
    // A busy machine may have used up the time.
    assert!(sent.is_ok() || began.elapsed() >= LINGER, "{sent:?}");
    skip(LINGER).await;
    let reset = soon(std::future::poll_fn(|cx| body.poll_reset(cx))).await;
    assert_eq!(reset.unwrap(), h2::Reason::NO_ERROR);
}

/// Returns the frame of HTTP/2 with `GET /` (RFC 9113, section 6.2, and RFC 7541).
fn http2_get(stream: u8) -> [u8; 15] {
    [0, 0, 6, 1, 5, 0, 0, 0, stream, 0x82, 0x86, 0x84, 1, 1, b'a']
}

/// Reads frames of HTTP/2 up to the next one of this type, and returns its payload.
async fn http2_payload(stream: &mut TcpStream, frame_type: u8) -> Vec<u8> {
    loop {
        let mut head = [0; 9];
        soon(stream.read_exact(&mut head)).await.expect("the connection is open");
        let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        soon(stream.read_exact(&mut payload)).await.unwrap();
        if head[3] == frame_type {
            return payload;
        }
    }
}

/// Moves the clock. It runs otherwise, because real sockets take real time.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn http2_client_has_the_idle_timeout_to_answer_a_ping() {
    const DATA: u8 = 0;
    const PING: u8 = 6;
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let options = Options::default();
    let (idle_timeout, served) = (options.idle_timeout, served(options).await);
    let mut stream = open(&served, &[PREFACE_AND_SETTINGS, &http2_get(1)].concat()).await;
    assert_eq!(http2_payload(&mut stream, DATA).await, b"hi");
    skip(PING_INTERVAL).await;
    http2_payload(&mut stream, PING).await;
    skip(idle_timeout / 2).await;
    for next in [3, 5] {
        soon(stream.write_all(&http2_get(next))).await.unwrap();
        assert_eq!(http2_payload(&mut stream, DATA).await, b"hi");
    }
    skip(idle_timeout).await;
    rest(&mut stream).await;
}

#[tokio::test]
async fn client_that_does_not_read_is_disconnected() {
    let write_timeout = Duration::from_millis(200);
    let served = served(Options { connections_max: 1, write_timeout, ..patient() }).await;
    let mut stream = open(&served, b"GET /big HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until_accepting(&served).await;
    assert!(rest(&mut stream).await.len() < BIG);
}

#[tokio::test]
async fn response_arrives_after_rejected_body() {
    let served = served(patient()).await;
    let head = b"PUT /refuse HTTP/1.1\r\nHost: a\r\nContent-Length: 2000000\r\n\r\n";
    let mut stream = open(&served, head).await;
    soon(stream.write_all(&vec![0; 2_000_000])).await.unwrap();
    assert!(rest(&mut stream).await.starts_with("HTTP/1.1 413"));
}

#[tokio::test]
async fn idle_connection_makes_way_at_the_limit_but_a_busy_one_does_not() {
    let long = Duration::from_secs(60);
    let served = served(Options { connections_max: 2, idle_timeout: long, ..patient() }).await;
    let mut busy = open(&served, b"GET /never HTTP/1.1\r\nhost: a\r\n\r\n").await;
    served.started.notified().await;
    let mut idle = open(&served, GET).await;
    assert!(soon(idle.read(&mut [0; 512])).await.unwrap() > 0);
    let refused = rest(&mut open(&served, b"").await).await;
    assert!(refused.starts_with("HTTP/1.1 503"), "{refused}");
    wait_until_accepting(&served).await;
    assert_eq!(rest(&mut idle).await, "");
    assert!(futures_util::FutureExt::now_or_never(busy.read(&mut [0; 1])).is_none());
}

#[tokio::test]
async fn secured_node_sends_no_plain_text_at_the_connection_limit() {
    let served = served(with_tls(Options { connections_max: 1, ..patient() })).await;
    let mut first = open(&served, GET).await;
    assert!(soon(first.read(&mut [0; 512])).await.unwrap() > 0);
    assert_eq!(rest(&mut open(&served, b"").await).await, "");
}

#[test]
fn overload_rejection_is_a_complete_response() {
    let text = std::str::from_utf8(REFUSAL).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(&format!("content-length: {}", body.len())));
    assert!(serde_json::from_str::<serde_json::Value>(body).is_ok());
}

#[tokio::test]
async fn stop_finishes_requests_and_closes_idle_connections() {
    let mut served = served(patient()).await;
    let mut idle = open(&served, GET).await;
    assert!(soon(idle.read(&mut [0; 512])).await.unwrap() > 0);
    let mut busy = open(&served, b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\n").await;
    soon(served.started.notified()).await;
    served.stop.send(()).unwrap();
    assert_eq!(rest(&mut idle).await, "");
    assert!(rest(&mut busy).await.ends_with("slow"));
    soon(served.server.join_next()).await.unwrap().unwrap();
    assert!(soon(TcpStream::connect(served.address)).await.is_err());
}

#[tokio::test]
async fn stopping_server_answers_each_request_that_it_accepts() {
    let mut served = served(Options { farewell: Duration::from_secs(2), ..patient() }).await;
    let mut idle = open(&served, GET).await;
    assert!(soon(idle.read(&mut [0; 512])).await.unwrap() > 0);
    served.stop.send(()).unwrap();
    let (mut answered, mut refused) = (0, false);
    while !refused {
        // At any moment of the stop, either no connection is possible, or the response is complete.
        match soon(TcpStream::connect(served.address)).await {
            Ok(mut stream) => {
                soon(stream.write_all(GET)).await.unwrap();
                let response = rest(&mut stream).await;
                assert!(response.ends_with("hi"), "after {answered} responses: {response:?}");
                assert!(answered == 0 || response.contains("connection: close"), "{response}");
                answered += 1;
            }
            Err(_) => refused = true,
        }
    }
    assert!(answered > 1);
    assert_eq!(rest(&mut idle).await, "", "the idle connection is closed, too");
    soon(served.server.join_next()).await.unwrap().unwrap();
}

#[tokio::test]
async fn stop_closes_busy_connections_after_grace() {
    let mut served = served(Options { grace: Duration::from_millis(50), ..patient() }).await;
    let mut busy = open(&served, b"GET /never HTTP/1.1\r\nHost: a\r\n\r\n").await;
    soon(served.started.notified()).await;
    served.stop.send(()).unwrap();
    soon(served.server.join_next()).await.unwrap().unwrap();
    assert_eq!(rest(&mut busy).await, "");
}
