//! Order, limits and failures of an import, over fake work.

use std::sync::Arc;

use futures_util::{FutureExt, stream};
use parking_lot::Mutex;

use super::*;

fn line(number: u64, key: &str, bytes: usize) -> ImportLine {
    let content = NewContent::value(vec![0; bytes]);
    ImportLine {
        number,
        key: Key::new(key.to_owned()).unwrap(),
        entry: ImportEntry::New { content, expires_at_ms: None },
    }
}

fn failure() -> Failure {
    Failure::unsent(FailureKind::Unavailable, Level::Quorum)
}

/// The lines that were started, and how many were in progress at most.
#[derive(Default)]
struct Seen {
    begun: Vec<u64>,
    now: usize,
    most: usize,
}

/// Imports lines over fake work that yields a few times, later lines fewer times than earlier ones.
async fn driven(
    lines: impl Stream<Item = Result<ImportLine, ImportError<&'static str>>> + Unpin,
    fails: impl Fn(u64) -> bool + Send + Sync + Copy + 'static,
) -> (Result<(), ImportError<&'static str>>, Vec<u64>, Seen) {
    let seen = Arc::new(Mutex::new(Seen::default()));
    let work = |line: ImportLine| {
        let seen = Arc::clone(&seen);
        async move {
            {
                let mut seen = seen.lock();
                seen.begun.push(line.number);
                seen.now += 1;
                seen.most = seen.most.max(seen.now);
            }
            for _ in 0..7 - line.number % 7 {
                tokio::task::yield_now().await;
            }
            seen.lock().now -= 1;
            let became = if fails(line.number) { Err(failure()) } else { Ok(LineResult::Stored) };
            (line, became)
        }
        .boxed()
    };
    let mut finished = Vec::new();
    let result = drive(lines, work, |line, _| finished.push(line.number)).await;
    let seen = std::mem::take(&mut *seen.lock());
    (result, finished, seen)
}

fn given(
    lines: Vec<ImportLine>,
) -> impl Stream<Item = Result<ImportLine, ImportError<&'static str>>> + Unpin {
    stream::iter(lines.into_iter().map(Ok))
}

#[tokio::test]
async fn lines_run_in_order_per_key_and_in_parallel_across_keys() {
    let lines = (1..=300).map(|n| line(n, ["a", "b", "c"][n as usize % 3], 1)).collect();
    let (result, finished, seen) = driven(given(lines), |_| false).await;
    assert!(result.is_ok() && finished.len() == 300);
    for key in 0..3 {
        let of_key: Vec<u64> = finished.iter().copied().filter(|n| n % 3 == key).collect();
        assert!(of_key.is_sorted());
    }
    assert_eq!(seen.most, 3);
    let lines = (1..=300).map(|n| line(n, &n.to_string(), 1)).collect();
    let (_, finished, seen) = driven(given(lines), |_| false).await;
    assert_eq!((finished.len(), seen.most), (300, KEYS_AT_ONCE));
}

#[tokio::test]
async fn import_stops_reading_at_its_memory_and_line_limits() {
    // A value of any size is accepted, but the next one must wait for free space.
    let lines = (1..=5).map(|n| line(n, &n.to_string(), BYTES_HELD_MAX)).collect();
    assert_eq!(driven(given(lines), |_| false).await.2.most, 1);
    // Lines that wait for their key count as well, so the source is not read further.
    let pulled = Arc::new(Mutex::new(0));
    let counting = Arc::clone(&pulled);
    let endless = stream::iter((1..).map(move |n| {
        *counting.lock() = n;
        Ok::<_, ImportError<&'static str>>(line(n, "a", 1))
    }));
    let work =
        |_: ImportLine| -> BoxFuture<'static, FinishedLine> { std::future::pending().boxed() };
    let driving = drive(endless, work, |_, _| ());
    tokio::pin!(driving);
    assert!(futures_util::poll!(&mut driving).is_pending());
    assert_eq!(*pulled.lock(), LINES_HELD_MAX as u64);
}

#[tokio::test]
async fn earliest_failed_line_is_reported_once_started_lines_end() {
    let lines = (1..=500).map(|n| line(n, &n.to_string(), 1)).collect();
    let (result, finished, seen) = driven(given(lines), |n| n == 20 || n == 14 || n == 15).await;
    assert!(matches!(result, Err(ImportError::Line { number: 14, .. })), "{result:?}");
    assert!(seen.begun.len() < 300, "no more lines are started");
    let mut ended: Vec<u64> = finished;
    ended.extend([14, 15, 20]);
    ended.sort_unstable();
    let mut begun = seen.begun;
    begun.sort_unstable();
    assert_eq!(ended, begun, "every started line ended");
}

#[tokio::test]
async fn complete_lines_are_imported_before_a_source_error() {
    let lines = (1..=9).map(|n| Ok(line(n, "a", 1)));
    let (result, finished, _) =
        driven(stream::iter(lines.chain([Err(ImportError::Source("gone"))])), |_| false).await;
    assert!(matches!(result, Err(ImportError::Source("gone"))));
    assert_eq!(finished, [1, 2, 3, 4, 5, 6, 7, 8, 9]);
}
