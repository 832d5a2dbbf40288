//! Tests connection timeouts over an in-memory pipe, in virtual time.

use super::*;
use std::future::poll_fn;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter, DuplexStream, duplex};

const DEADLINES: ConnectionTimeouts = ConnectionTimeouts {
    header: Duration::from_secs(5),
    idle: Duration::from_secs(60),
    write: Duration::from_secs(30),
};

fn guarded() -> (DuplexStream, GuardedStream<DuplexStream>, Arc<ConnectionActivity>) {
    guarded_with(DEADLINES)
}

fn guarded_with(
    deadlines: ConnectionTimeouts,
) -> (DuplexStream, GuardedStream<DuplexStream>, Arc<ConnectionActivity>) {
    let (client, server) = duplex(64);
    let traffic = Arc::new(ConnectionActivity::default());
    (client, GuardedStream::new(server, Arc::clone(&traffic), deadlines), traffic)
}

fn read_available(
    stream: &mut GuardedStream<DuplexStream>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let mut scratch = [0; 64];
    loop {
        let mut buf = ReadBuf::new(&mut scratch);
        ready!(Pin::new(&mut *stream).poll_read(cx, &mut buf))?;
        assert!(!buf.filled().is_empty(), "the client is still there");
    }
}

/// Reads until the stream times out, and returns how many seconds that took. Like hyper, it flushes
/// whenever it wakes up.
async fn seconds_until_timeout(stream: &mut GuardedStream<DuplexStream>) -> u64 {
    let started_at = Instant::now();
    let read = poll_fn(|cx| {
        let result = read_available(stream, cx);
        assert!(Pin::new(&mut *stream).poll_flush(cx).is_ready());
        result
    });

    let error = tokio::time::timeout(Duration::from_secs(1000), read)
        .await
        .expect("the connection times out")
        .unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    started_at.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn connection_without_request_is_closed() {
    let (_client, mut stream, _) = guarded();
    assert_eq!(seconds_until_timeout(&mut stream).await, 5);
}

#[tokio::test(start_paused = true)]
async fn trickling_head_is_closed_at_header_deadline() {
    let (mut client, mut stream, _) = guarded();
    let trickle = async {
        loop {
            client.write_all(b"x").await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };

    tokio::select! {
        biased;
        seconds = seconds_until_timeout(&mut stream) => assert_eq!(seconds, 5),
        () = trickle => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn next_head_has_its_own_deadline_after_idle_time() {
    let (mut client, mut stream, traffic) = guarded();
    client.write_all(b"first").await.unwrap();
    stream.read_exact(&mut [0; 5]).await.unwrap();
    drop(traffic.begin_request(false));

    let second = async {
        tokio::time::sleep(Duration::from_secs(50)).await;
        client.write_all(b"begun").await.unwrap();
        std::future::pending::<()>().await
    };
    tokio::select! {
        biased;
        seconds = seconds_until_timeout(&mut stream) => assert_eq!(seconds, 55),
        () = second => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_closed_after_idle_timeout() {
    let (mut client, mut stream, traffic) = guarded();
    client.write_all(b"first").await.unwrap();
    stream.read_exact(&mut [0; 5]).await.unwrap();
    drop(traffic.begin_request(false));

    assert_eq!(seconds_until_timeout(&mut stream).await, 60);
}

#[tokio::test(start_paused = true)]
async fn connection_is_not_idle_between_parts_of_response() {
    let (mut client, mut stream, traffic) = guarded();
    drop(traffic.begin_request(false));

    for _ in 0..5 {
        stream.write_all(&[0; 8]).await.unwrap();
        let read =
            tokio::time::timeout(Duration::from_secs(50), seconds_until_timeout(&mut stream)).await;
        assert!(read.is_err(), "{read:?}");
        client.read_exact(&mut [0; 8]).await.unwrap();
    }

    assert_eq!(seconds_until_timeout(&mut stream).await, 10, "60 s after the last part");
}

#[tokio::test(start_paused = true)]
async fn connection_is_not_idle_while_client_reads_slowly() {
    let (mut client, mut stream, traffic) =
        guarded_with(ConnectionTimeouts { write: Duration::from_secs(300), ..DEADLINES });
    drop(traffic.begin_request(false));
    stream.write_all(&[0; 64]).await.unwrap();

    let slow_client = async {
        tokio::time::sleep(Duration::from_secs(200)).await;
        client.read_exact(&mut [0; 64]).await.unwrap();
        std::future::pending::<()>().await
    };
    let sent = poll_fn(|cx| {
        if let Poll::Ready(read) = read_available(&mut stream, cx) {
            return Poll::Ready(read.map(|()| 0));
        }
        Pin::new(&mut stream).poll_write(cx, &[0; 8])
    });

    tokio::select! {
        biased;
        sent = sent => assert_eq!(sent.unwrap(), 8),
        () = slow_client => unreachable!(),
    }
    assert_eq!(seconds_until_timeout(&mut stream).await, 60);
}

#[tokio::test(start_paused = true)]
async fn running_requests_and_http_2_have_no_read_deadline() {
    let (_client, mut stream, traffic) = guarded();
    let active_request = traffic.begin_request(false);
    let read = tokio::time::timeout(Duration::from_secs(1000), stream.read(&mut [0; 8])).await;
    assert!(read.is_err(), "{read:?}");
    drop(active_request);
    assert_eq!(seconds_until_timeout(&mut stream).await, 60);

    let (_client, mut stream, traffic) = guarded();
    drop(traffic.begin_request(true));
    assert!(
        tokio::time::timeout(Duration::from_secs(1000), stream.read(&mut [0; 8])).await.is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn unread_response_closes_connection_after_write_timeout() {
    let (mut client, mut stream, _) = guarded();
    stream.write_all(&[0; 64]).await.unwrap();

    let started_at = Instant::now();
    let slow = async {
        tokio::time::sleep(Duration::from_secs(20)).await;
        client.read_exact(&mut [0; 32]).await.unwrap();
        std::future::pending::<()>().await
    };
    tokio::select! {
        biased;
        result = stream.write_all(&[0; 100]) => {
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
        () = slow => unreachable!(),
        () = tokio::time::sleep(Duration::from_secs(1000)) => panic!("the write never timed out"),
    }

    assert_eq!(started_at.elapsed().as_secs(), 50, "progress restarts the timeout");
}

/// Returns a stream that buffers writes, as TLS does, and holds more than the client has read.
async fn stream_with_unsent_bytes() -> (DuplexStream, GuardedStream<BufWriter<DuplexStream>>) {
    let (client, server) = duplex(64);
    let mut stream = GuardedStream::new(BufWriter::new(server), Arc::default(), DEADLINES);
    stream.write_all(&[0; 100]).await.unwrap();
    (client, stream)
}

#[tokio::test(start_paused = true)]
async fn unread_bytes_in_a_buffer_have_the_write_timeout() {
    for closes in [false, true] {
        let (_client, mut stream) = stream_with_unsent_bytes().await;
        let started_at = Instant::now();

        let sent = async { if closes { stream.shutdown().await } else { stream.flush().await } };
        let sent = tokio::time::timeout(Duration::from_secs(1000), sent).await;

        assert_eq!(sent.expect("it times out").unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(started_at.elapsed(), DEADLINES.write);
    }
}

#[tokio::test(start_paused = true)]
async fn finished_flush_ends_the_write_timeout() {
    let (mut client, mut stream) = stream_with_unsent_bytes().await;
    let slow_client = async {
        tokio::time::sleep(Duration::from_secs(20)).await;
        client.read_exact(&mut [0; 100]).await.unwrap();
    };
    tokio::join!(stream.flush(), slow_client).0.unwrap();

    let started_at = Instant::now();
    stream.write_all(&[0; 100]).await.unwrap();
    stream.flush().await.unwrap_err();
    assert_eq!(started_at.elapsed(), DEADLINES.write, "the next wait has its own timeout");
}

#[tokio::test(start_paused = true)]
async fn closing_stream_is_drained_only_after_unread_body() {
    let (mut client, mut stream, traffic) = guarded();
    traffic.on_response(true);
    let started_at = Instant::now();
    stream.shutdown().await.unwrap();
    assert_eq!(started_at.elapsed(), Duration::ZERO);

    let (mut rejected_client, mut stream, traffic) = guarded();
    traffic.on_response(false);
    let sent = async {
        rejected_client.write_all(&[0; 1000]).await.unwrap();
        drop(rejected_client);
    };
    let both = async { tokio::join!(sent, stream.shutdown()) };
    tokio::time::timeout(Duration::from_secs(60), both).await.expect("the rest is read").1.unwrap();
    assert_eq!(started_at.elapsed(), Duration::ZERO);

    let (_open_client, mut stream, traffic) = guarded();
    traffic.on_response(false);
    stream.shutdown().await.unwrap();
    assert_eq!(started_at.elapsed(), LINGER_TIMEOUT);
    client.shutdown().await.unwrap();
}

#[tokio::test]
async fn content_length_is_read_from_newest_head_only() {
    let (mut client, mut stream, traffic) = guarded();
    for (head, expected) in [
        (&b"PUT / HTTP/1.1\r\ncontent-LENGTH: 3\r\n\r\nabc"[..], true),
        (b"PUT / HTTP/1.1\r\nHost: a\r\n\r\nContent-Length: 3\r\n", false),
        (b"PUT / HTTP/1.1\nContent-Length:3\n\n", true),
        (b"PUT /content-length: HTTP/1.1\r\nX: Content-Length: 3\r\n\r\n", false),
    ] {
        client.write_all(head).await.unwrap();
        stream.read_exact(&mut vec![0; head.len()]).await.unwrap();
        assert_eq!(traffic.has_content_length(), expected, "{}", head.escape_ascii());
        drop(traffic.begin_request(false));
    }
}
