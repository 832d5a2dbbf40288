//! Tests the ordering, limits and error handling of imports, using fake writes.

use std::sync::Arc;

use a3_types::Slot;
use futures_util::{FutureExt, stream};
use parking_lot::Mutex;

use super::schedule::BUFFERED_LINES_MAX;
use super::*;
use crate::kv::window::WindowCapacity;
use crate::testing::fakes::FakePeers;

fn line(number: u64, key: &str, bytes: usize) -> ImportLine {
    let content = NewContent::value(vec![0; bytes]);
    ImportLine {
        number,
        key: Key::new(key.to_owned()).unwrap(),
        entry: ImportEntry::New { content, expires_at_ms: None },
    }
}

/// Spreads numeric keys over ten slots by their last digit.
fn slot_of(key: &Key) -> Slot {
    Slot(key.as_bytes().last().map_or(0, |digit| digit % 10))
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
    lines: impl Stream<Item = Result<ImportLine, &'static str>> + Unpin,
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
    let capacity = WindowCapacity::new(0);
    let on_result = |line: ImportLine, _| finished.push(line.number);
    let peers = FakePeers::default();
    let result = write_lines(lines, capacity.open(0, None), &peers, slot_of, work, on_result).await;
    let activity = std::mem::take(&mut *activity.lock());
    (result, finished, activity)
}

fn stream_of(
    lines: Vec<ImportLine>,
) -> impl Stream<Item = Result<ImportLine, &'static str>> + Unpin {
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
    assert_eq!((finished.len(), activity.running_max), (300, NARROW_WINDOW_KEYS));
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
        Ok::<_, &'static str>(line(n, "a", 1))
    }));

    let work =
        |_: ImportLine| -> BoxFuture<'static, FinishedLine> { std::future::pending().boxed() };
    let capacity = WindowCapacity::new(0);
    let peers = FakePeers::default();
    let import = write_lines(endless, capacity.open(0, None), &peers, slot_of, work, |_, _| ());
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
        run_import(stream::iter(lines.chain([Err("gone")])), |_| false).await;
    assert!(matches!(result, Err(ImportError::Source("gone"))));
    assert_eq!(finished, [1, 2, 3, 4, 5, 6, 7, 8, 9]);
}

#[tokio::test]
async fn waiting_lines_are_written_slot_by_slot() {
    let lines = (1..=1000).map(|n| line(n, &n.to_string(), 1)).collect();
    let (_, finished, activity) = run_import(stream_of(lines), |_| false).await;
    assert_eq!(finished.len(), 1000);

    let slots_visited = activity.started[200..].chunk_by(|a, b| a % 10 == b % 10).count();
    assert!(slots_visited <= 20, "{slots_visited}");
}

#[tokio::test]
async fn failed_import_names_the_first_line_that_it_has_not_written() {
    for key_count in [1000, 90] {
        let lines = (1..=1000).map(|n| line(n, &(n % key_count).to_string(), 1)).collect();
        let (result, finished, _) = run_import(stream_of(lines), |n| n == 905).await;

        let Err(ImportError::Line { number: 905, first_unwritten, .. }) = result else {
            panic!("{result:?}");
        };
        assert!(first_unwritten < 905);
        assert_eq!((1..).find(|n| !finished.contains(n)), Some(first_unwritten));
    }
}
