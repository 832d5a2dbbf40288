//! Tests the ordering, limits and error handling of imports, using fake writes.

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

/// Which lines were started, and how many ran concurrently.
#[derive(Default)]
struct Activity {
    started: Vec<u64>,
    running: usize,
    running_max: usize,
}

/// Runs an import whose writes only yield a few times. Later lines tend to finish first.
async fn run_import(
    lines: impl Stream<Item = Result<ImportLine, ImportError<&'static str>>> + Unpin,
    fails: impl Fn(u64) -> bool + Send + Sync + Copy + 'static,
) -> (Result<(), ImportError<&'static str>>, Vec<u64>, Activity) {
    let activity = Arc::new(Mutex::new(Activity::default()));
    let work = |line: ImportLine| {
        let activity = Arc::clone(&activity);
        async move {
            {
                let mut activity = activity.lock();
                activity.started.push(line.number);
                activity.running += 1;
                activity.running_max = activity.running_max.max(activity.running);
            }
            for _ in 0..7 - line.number % 7 {
                tokio::task::yield_now().await;
            }
            activity.lock().running -= 1;
            let result = if fails(line.number) { Err(failure()) } else { Ok(LineResult::Stored) };
            (line, result)
        }
        .boxed()
    };

    let mut finished = Vec::new();
    let result = write_lines(lines, work, |line, _| finished.push(line.number)).await;
    let activity = std::mem::take(&mut *activity.lock());
    (result, finished, activity)
}

fn stream_of(
    lines: Vec<ImportLine>,
) -> impl Stream<Item = Result<ImportLine, ImportError<&'static str>>> + Unpin {
    stream::iter(lines.into_iter().map(Ok))
}

#[tokio::test]
async fn lines_run_in_order_per_key_and_in_parallel_across_keys() {
    let lines = (1..=300).map(|n| line(n, ["a", "b", "c"][n as usize % 3], 1)).collect();
    let (result, finished, activity) = run_import(stream_of(lines), |_| false).await;
    assert!(result.is_ok());
    assert_eq!(finished.len(), 300);
    for key in 0..3 {
        let of_key: Vec<u64> = finished.iter().copied().filter(|n| n % 3 == key).collect();
        assert!(of_key.is_sorted());
    }
    assert_eq!(activity.running_max, 3);

    let lines = (1..=300).map(|n| line(n, &n.to_string(), 1)).collect();
    let (_, finished, activity) = run_import(stream_of(lines), |_| false).await;
    assert_eq!((finished.len(), activity.running_max), (300, CONCURRENT_KEYS));
}

#[tokio::test]
async fn import_stops_reading_at_its_memory_and_line_limits() {
    // A value of any size is accepted, but the next one must wait for free space.
    let lines = (1..=5).map(|n| line(n, &n.to_string(), BUFFERED_BYTES_MAX)).collect();
    assert_eq!(run_import(stream_of(lines), |_| false).await.2.running_max, 1);

    // Lines that wait for their key count as well, so the source is not read further.
    let lines_read = Arc::new(Mutex::new(0));
    let counter = Arc::clone(&lines_read);
    let endless = stream::iter((1..).map(move |n| {
        *counter.lock() = n;
        Ok::<_, ImportError<&'static str>>(line(n, "a", 1))
    }));

    let work =
        |_: ImportLine| -> BoxFuture<'static, FinishedLine> { std::future::pending().boxed() };
    let import = write_lines(endless, work, |_, _| ());
    tokio::pin!(import);
    assert!(futures_util::poll!(&mut import).is_pending());
    assert_eq!(*lines_read.lock(), BUFFERED_LINES_MAX as u64);
}

#[tokio::test]
async fn earliest_failed_line_is_reported_once_started_lines_end() {
    let lines = (1..=500).map(|n| line(n, &n.to_string(), 1)).collect();
    let (result, finished, activity) =
        run_import(stream_of(lines), |n| n == 20 || n == 14 || n == 15).await;

    assert!(matches!(result, Err(ImportError::Line { number: 14, .. })), "{result:?}");
    assert!(activity.started.len() < 300, "no more lines are started");

    let mut completed: Vec<u64> = finished;
    completed.extend([14, 15, 20]);
    completed.sort_unstable();
    let mut started = activity.started;
    started.sort_unstable();
    assert_eq!(completed, started, "every started line ended");
}

#[tokio::test]
async fn complete_lines_are_imported_before_a_source_error() {
    let lines = (1..=9).map(|n| Ok(line(n, "a", 1)));
    let (result, finished, _) =
        run_import(stream::iter(lines.chain([Err(ImportError::Source("gone"))])), |_| false).await;
    assert!(matches!(result, Err(ImportError::Source("gone"))));
    assert_eq!(finished, [1, 2, 3, 4, 5, 6, 7, 8, 9]);
}
