//! Tests timeouts, limits and graceful shutdown over real sockets.

use super::*;
use axum::response::Sse;
use axum::response::sse::Event;
use axum::{Router, routing};
use std::convert::Infallible;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tower::ServiceExt;

use crate::http::server::guard::LINGER_TIMEOUT;
use crate::security::ClusterCa;
use crate::system::{SystemClock, raise_open_file_limit};

impl Handler for Router {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let Ok(response) = self.clone().oneshot(request).await;
        response
    }
}

struct TestServer {
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    /// Notified when a request for `/slow` or `/never` has begun.
    started: Arc<Notify>,
    tasks: JoinSet<()>,
}

/// More data than the kernel's socket buffers can hold.
const BIG_RESPONSE_BYTES: usize = 64 * 1024 * 1024;
const STREAM_BYTES: usize = 1024 * 1024;

/// Serves these paths over real sockets:
/// - `/` responds immediately, `/slow` after 300 ms, and `/never` not at all.
/// - `/big` returns [`BIG_RESPONSE_BYTES`] bytes.
/// - `/stream` returns 1 MiB as a stream. Only one such response exists at a time.
/// - `/events` returns ten events within three seconds.
fn test_router(started: &Arc<Notify>) -> Router {
    let slow = {
        let started = Arc::clone(started);
        async move || {
            started.notify_one();
            tokio::time::sleep(Duration::from_millis(300)).await;
            "slow"
        }
    };
    let never = {
        let started = Arc::clone(started);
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

    let lock = Arc::new(tokio::sync::Mutex::new(()));
    let exclusive_stream = async move || {
        let lock = lock.lock_owned().await;
        let chunk = Ok::<_, Infallible>(vec![7; STREAM_BYTES]);
        Body::from_stream(stream::iter([chunk]).inspect(move |_| _ = &lock))
    };

    Router::new()
        .route("/stream", routing::get(exclusive_stream))
        .route("/", routing::get(|| async { "hi" }))
        .route("/events", routing::get(events))
        .route("/refuse", routing::put(|| async { http::StatusCode::PAYLOAD_TOO_LARGE }))
        .route("/slow", routing::get(slow))
        .route("/never", routing::get(never))
        .route("/big", routing::get(|| async { vec![0u8; BIG_RESPONSE_BYTES] }))
}

async fn start_server(options: Options) -> TestServer {
    // Some tests open hundreds of sockets, and a Mac's shell allows only 256.
    raise_open_file_limit();

    let started = Arc::new(Notify::new());
    let router = test_router(&started);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();

    let (stop, stopped) = oneshot::channel::<()>();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let stopped = async {
            let _ = stopped.await;
        };
        serve(listener, router, &options, stopped).await;
    });
    TestServer { address, stop, started, tasks }
}

/// Returns timeouts that even a busy machine will not hit. Each test shortens only the one it
/// needs.
fn long_timeouts() -> Options {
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
    Options { header_timeout: idle_timeout, idle_timeout, ..long_timeouts() }
}

/// Waits for a future that should complete soon.
async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future)
        .await
        .expect("the future completes in time")
}

async fn open(server: &TestServer, bytes: &[u8]) -> TcpStream {
    let mut stream = soon(TcpStream::connect(server.address)).await.unwrap();
    soon(stream.write_all(bytes)).await.unwrap();
    stream
}

/// Reads until the server closes the connection.
async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = soon(stream.read_to_end(&mut bytes)).await;
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Waits until the server accepts a connection again.
async fn wait_until_accepting(server: &TestServer) {
    soon(async {
        while !read_to_end(&mut open(server, GET_AND_CLOSE).await).await.ends_with("hi") {}
    })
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
    assert_unfinished_are_closed(start_server(long_timeouts()).await, &heads).await;
}

#[tokio::test]
async fn unfinished_handshakes_are_closed_while_others_are_served() {
    let beginnings: [&[u8]; 4] = [b"", b"P", &[22], &[22, 3, 1, 1]];
    assert_unfinished_are_closed(start_server(with_tls(long_timeouts())).await, &beginnings).await;
}

async fn assert_unfinished_are_closed(server: TestServer, beginnings: &[&[u8]]) {
    let mut slow = Vec::new();
    for i in 0..100 {
        slow.push(open(&server, beginnings[i % beginnings.len()]).await);
    }
    assert!(read_to_end(&mut open(&server, GET_AND_CLOSE).await).await.ends_with("hi"));

    advance_clock(long_timeouts().header_timeout).await;
    for stream in &mut slow {
        assert_eq!(read_to_end(stream).await, "");
    }
}

#[tokio::test]
async fn idle_connection_outlives_header_timeout() {
    let server = start_server(long_timeouts()).await;
    let mut stream = open(&server, GET).await;
    let mut answer = [0; 512];
    assert!(soon(stream.read(&mut answer)).await.unwrap() > 0);

    advance_clock(2 * long_timeouts().header_timeout).await;
    soon(stream.write_all(GET_AND_CLOSE)).await.unwrap();
    assert!(read_to_end(&mut stream).await.ends_with("hi"));
}

#[tokio::test]
async fn connection_is_not_idle_while_events_arrive() {
    let idle_timeout = Duration::from_secs(2);
    let server = start_server(idle_after(idle_timeout)).await;
    let mut stream = open(&server, b"GET /events HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let response = read_to_end(&mut stream).await;

    // All events arrive before the connection becomes idle and is closed.
    assert!(response.contains("data: 9\n"), "{response}");
    assert!(response.ends_with("\r\n0\r\n\r\n"), "{response}");
}

#[tokio::test]
async fn connection_is_not_idle_while_response_is_sent() {
    let server = start_server(idle_after(Duration::from_millis(200))).await;
    let mut stream = open(&server, b"GET /big HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let started_at = Instant::now();
    let mut bytes = 0;
    let mut piece = vec![0; 4 * 1024 * 1024];

    // The client reads its response for longer than the idle timeout, and then is idle.
    loop {
        let read = soon(stream.read(&mut piece)).await.unwrap();
        bytes += read;
        if read == 0 {
            break;
        }
        if started_at.elapsed() < Duration::from_millis(600) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    assert!(bytes > BIG_RESPONSE_BYTES, "{bytes}");
}

#[tokio::test]
async fn idle_connection_is_closed_after_slow_response() {
    let server = start_server(idle_after(Duration::from_millis(200))).await;
    let mut stream = open(&server, b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert!(read_to_end(&mut stream).await.ends_with("slow"));
}

/// Returns an HTTP/2 client with a 64 KiB window per stream and a larger one for the connection.
async fn http2_client(server: &mut TestServer) -> h2::client::SendRequest<bytes::Bytes> {
    let mut builder = h2::client::Builder::new();
    let handshake =
        builder.initial_connection_window_size(1 << 24).handshake(open(server, b"").await);
    let (client, connection) = soon(handshake).await.unwrap();
    server.tasks.spawn(async { drop(connection.await) });
    client
}

fn http2_request(method: &str, path: &str) -> Request<()> {
    Request::builder().method(method).uri(format!("http://a{path}")).body(()).unwrap()
}

async fn http2_body(response: Response<h2::RecvStream>) -> Result<Vec<u8>, h2::Error> {
    let mut body = response.into_body();
    let mut bytes = Vec::new();
    while let Some(chunk) = soon(body.data()).await.transpose()? {
        body.flow_control().release_capacity(chunk.len())?;
        bytes.extend(chunk);
    }
    Ok(bytes)
}

#[tokio::test]
async fn unread_http2_stream_ends_and_its_connection_stays() {
    let options = Options::default();
    let write_timeout = options.write_timeout;
    let mut server = start_server(options).await;
    let mut client = http2_client(&mut server).await;
    let mut get = |path| client.send_request(http2_request("GET", path), true).unwrap().0;

    let unread = soon(get("/stream")).await.unwrap();
    let mut next = get("/stream");
    for attempt in 0.. {
        assert!(attempt < 20, "the unread response never released the lock");
        assert_eq!(http2_body(soon(get("/")).await.unwrap()).await.unwrap(), b"hi");
        if let Poll::Ready(response) = futures_util::poll!(&mut next) {
            assert_eq!(http2_body(response.unwrap()).await.unwrap(), vec![7; STREAM_BYTES]);
            break;
        }
        advance_clock(write_timeout / 3).await;
    }

    assert!(http2_body(unread).await.is_err(), "the response must not look complete");
}

#[tokio::test]
async fn http2_client_can_finish_a_rejected_body() {
    let mut server = start_server(Options::default()).await;
    let mut client = http2_client(&mut server).await;

    let started_at = Instant::now();
    let (response, mut body) = client.send_request(http2_request("PUT", "/refuse"), false).unwrap();
    assert_eq!(soon(response).await.unwrap().status(), 413);

    // A reset of the first stream would arrive before this response.
    soon(client.send_request(http2_request("GET", "/"), true).unwrap().0).await.unwrap();
    let sent = body.send_data(vec![0; 100].into(), false);
    // A busy machine may have used up the time.
    assert!(sent.is_ok() || started_at.elapsed() >= LINGER_TIMEOUT, "{sent:?}");

    advance_clock(LINGER_TIMEOUT).await;
    let reset = soon(std::future::poll_fn(|cx| body.poll_reset(cx))).await;
    assert_eq!(reset.unwrap(), h2::Reason::NO_ERROR);
}

const DATA: u8 = 0;
const PING: u8 = 6;
const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns an HTTP/2 HEADERS frame for `GET /` (RFC 9113, section 6.2, and RFC 7541).
fn http2_get(stream: u16) -> [u8; 15] {
    let [high, low] = stream.to_be_bytes();
    [0, 0, 6, 1, 5, 0, 0, high, low, 0x82, 0x86, 0x84, 1, 1, b'a']
}

/// Returns an HTTP/2 RST_STREAM frame with the code CANCEL (RFC 9113, section 6.4).
fn http2_cancel(stream: u16) -> [u8; 13] {
    let [high, low] = stream.to_be_bytes();
    [0, 0, 4, 3, 0, 0, 0, high, low, 0, 0, 0, 8]
}

/// Skips ahead to the next HTTP/2 frame of this type, and returns its payload.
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

/// Advances the clock. It cannot stay paused, because real sockets take real time.
async fn advance_clock(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn http2_request_is_answered_behind_thousands_of_canceled_ones() {
    const CANCELED: u16 = 3_000;
    let server = start_server(long_timeouts()).await;

    // This is what a node finds in its socket after a pause.
    let mut backlog = PREFACE_AND_SETTINGS.to_vec();
    for id in (1..2 * CANCELED).step_by(2) {
        backlog.extend(http2_get(id));
        backlog.extend(http2_cancel(id));
    }
    backlog.extend(http2_get(2 * CANCELED + 1));
    let mut stream = open(&server, &backlog).await;

    assert_eq!(http2_payload(&mut stream, DATA).await, b"hi");
}

#[tokio::test]
async fn http2_client_has_the_idle_timeout_to_answer_a_ping() {
    let options = Options::default();
    let idle_timeout = options.idle_timeout;
    let server = start_server(options).await;
    let mut stream = open(&server, &[PREFACE_AND_SETTINGS, &http2_get(1)].concat()).await;
    assert_eq!(http2_payload(&mut stream, DATA).await, b"hi");

    advance_clock(PING_INTERVAL).await;
    http2_payload(&mut stream, PING).await;
    advance_clock(idle_timeout / 2).await;
    for next in [3, 5] {
        soon(stream.write_all(&http2_get(next))).await.unwrap();
        assert_eq!(http2_payload(&mut stream, DATA).await, b"hi");
    }

    advance_clock(idle_timeout).await;
    read_to_end(&mut stream).await;
}

#[tokio::test]
async fn client_that_does_not_read_is_disconnected() {
    let write_timeout = Duration::from_millis(200);
    let server =
        start_server(Options { connections_max: 1, write_timeout, ..long_timeouts() }).await;
    let mut stream = open(&server, b"GET /big HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until_accepting(&server).await;
    assert!(read_to_end(&mut stream).await.len() < BIG_RESPONSE_BYTES);
}

#[tokio::test]
async fn response_arrives_after_rejected_body() {
    let server = start_server(long_timeouts()).await;
    let head = b"PUT /refuse HTTP/1.1\r\nHost: a\r\nContent-Length: 2000000\r\n\r\n";
    let mut stream = open(&server, head).await;
    soon(stream.write_all(&vec![0; 2_000_000])).await.unwrap();
    assert!(read_to_end(&mut stream).await.starts_with("HTTP/1.1 413"));
}

#[tokio::test]
async fn idle_connection_makes_way_at_the_limit_but_a_busy_one_does_not() {
    let long = Duration::from_secs(60);
    let server =
        start_server(Options { connections_max: 2, idle_timeout: long, ..long_timeouts() }).await;
    let mut busy = open(&server, b"GET /never HTTP/1.1\r\nhost: a\r\n\r\n").await;
    server.started.notified().await;
    let mut idle = open(&server, GET).await;
    assert!(soon(idle.read(&mut [0; 512])).await.unwrap() > 0);

    let refused = read_to_end(&mut open(&server, b"").await).await;
    assert!(refused.starts_with("HTTP/1.1 503"), "{refused}");

    wait_until_accepting(&server).await;
    assert_eq!(read_to_end(&mut idle).await, "");
    assert!(futures_util::FutureExt::now_or_never(busy.read(&mut [0; 1])).is_none());
}

#[tokio::test]
async fn secured_node_sends_no_plain_text_at_the_connection_limit() {
    let server = start_server(with_tls(Options { connections_max: 1, ..long_timeouts() })).await;
    let mut first = open(&server, GET).await;
    assert!(soon(first.read(&mut [0; 512])).await.unwrap() > 0);
    assert_eq!(read_to_end(&mut open(&server, b"").await).await, "");
}

#[test]
fn overload_rejection_is_a_complete_response() {
    let text = std::str::from_utf8(OVERLOADED_RESPONSE).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(&format!("content-length: {}", body.len())));
    assert!(serde_json::from_str::<serde_json::Value>(body).is_ok());
}

#[tokio::test]
async fn stop_finishes_requests_and_closes_idle_connections() {
    let mut server = start_server(long_timeouts()).await;
    let mut idle = open(&server, GET).await;
    assert!(soon(idle.read(&mut [0; 512])).await.unwrap() > 0);
    let mut busy = open(&server, b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\n").await;
    soon(server.started.notified()).await;

    server.stop.send(()).unwrap();

    assert_eq!(read_to_end(&mut idle).await, "");
    assert!(read_to_end(&mut busy).await.ends_with("slow"));
    soon(server.tasks.join_next()).await.unwrap().unwrap();
    assert!(soon(TcpStream::connect(server.address)).await.is_err());
}

#[tokio::test]
async fn stopping_server_answers_each_request_that_it_accepts() {
    let mut server =
        start_server(Options { farewell: Duration::from_secs(2), ..long_timeouts() }).await;
    let mut idle = open(&server, GET).await;
    assert!(soon(idle.read(&mut [0; 512])).await.unwrap() > 0);

    server.stop.send(()).unwrap();
    let mut responses = 0;
    // Throughout the shutdown, every connection that succeeds must get a complete response.
    while let Ok(mut stream) = soon(TcpStream::connect(server.address)).await {
        soon(stream.write_all(GET)).await.unwrap();
        let response = read_to_end(&mut stream).await;
        assert!(response.ends_with("hi"), "after {responses} responses: {response:?}");
        assert!(responses == 0 || response.contains("connection: close"), "{response}");
        responses += 1;
    }

    assert!(responses > 1);
    assert_eq!(read_to_end(&mut idle).await, "", "the idle connection is closed, too");
    soon(server.tasks.join_next()).await.unwrap().unwrap();
}

#[tokio::test]
async fn stop_closes_busy_connections_after_grace() {
    let mut server =
        start_server(Options { grace: Duration::from_millis(50), ..long_timeouts() }).await;
    let mut busy = open(&server, b"GET /never HTTP/1.1\r\nHost: a\r\n\r\n").await;
    soon(server.started.notified()).await;

    server.stop.send(()).unwrap();
    soon(server.tasks.join_next()).await.unwrap().unwrap();
    assert_eq!(read_to_end(&mut busy).await, "");
}
