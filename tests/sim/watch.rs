//! A client that watches all keys and keeps moving to other nodes, resuming from its last cursor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_node::watch::{ActiveWatch, Cursor, WatchEnd, WatchError, WatchGone, WatchTimeouts};
use a3_ports::Entropy;
use a3_types::{Key, Version};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::runtime::{Process, SimRng};
use crate::world::World;

/// The timeouts for the start of a watch.
pub(crate) const TIMEOUTS: WatchTimeouts = WatchTimeouts::each(Duration::from_secs(1));
/// How long a watch may need after recovery to report every change. A restarted member takes a few
/// seconds to cover its slots again.
pub(crate) const CATCH_UP_DELAY: Duration = Duration::from_secs(20);

/// The changes that were received since a watch last started without a cursor.
#[derive(Clone, Debug)]
pub(crate) struct WatchLog {
    /// The logical time at which that watch began.
    pub(crate) started_at: u64,
    /// The highest version received for each key.
    pub(crate) reported: BTreeMap<Key, Version>,
    cursor: Option<Arc<Cursor>>,
}

/// Decided by a separate random stream, so that this client does not affect other runs.
pub(crate) fn is_enabled(seed: u64) -> bool {
    SimRng::new(seed, 6).below(8) == 0
}

/// Whether the client opens extra watches, which makes the node serve them from a shared feed.
fn uses_shared_feed(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

/// Watches for the rest of the run.
pub(crate) async fn client(world: Arc<World>) {
    let random = SimRng::new(world.seed, 7);
    loop {
        let machine = &world.machines[random.below(world.machines.len() as u64) as usize];
        if let Some((node, process)) = machine.node() {
            let cursor =
                world.watch_log.lock().as_ref().and_then(|watch_log| watch_log.cursor.clone());
            let mut others = Vec::new();
            for _ in 0..if uses_shared_feed(world.seed) { 3 } else { 0 } {
                others.push(node.watch("other", Bytes::new(), None, TIMEOUTS).await);
            }

            let result = node.watch("client", Bytes::new(), cursor.as_deref(), TIMEOUTS).await;
            let label = match result {
                _ if !process.is_alive() => "died",
                Ok(watch) => {
                    world
                        .trace
                        .log(format_args!("a watch opens on {}, from {cursor:?}", machine.socket));
                    follow(&world, watch, &process, &random).await
                }
                Err(WatchError::Busy) => "failed to open",
                Err(WatchError::Gone(gone)) => discard_cursor(&world, gone),
                Err(WatchError::Failed { kind, slots, failed }) => {
                    let count = slots.count();
                    let socket = machine.socket;
                    world.trace.log(format_args!(
                        "watch failed on {socket}, {kind}: {count} slots, \
                         {failed:?}, from {cursor:?}"
                    ));
                    "failed to open"
                }
            };
            world.history.count(&format!("watch: {label}"));
        }
        sleep(Duration::from_millis(random.between(20, 1_000))).await;
    }
}

/// Follows a watch until the client moves to another node, or the node dies.
async fn follow(
    world: &World,
    mut watch: ActiveWatch,
    process: &Process,
    random: &SimRng,
) -> &'static str {
    let started_at = world.tick();
    let mut polls_left = random.between(2, 30);
    let mut deadline = Instant::now();

    loop {
        let update = watch.next(deadline).await;
        if !process.is_alive() {
            // The client does not receive changes that a dying node sent.
            return "died";
        }
        let update = match update {
            Ok(update) => update,
            Err(WatchEnd::Gone(gone)) => return discard_cursor(world, gone),
            Err(WatchEnd::Stalled) => return "stalled",
        };

        {
            let mut watch_log = world.watch_log.lock();
            let first = || WatchLog { started_at, reported: BTreeMap::new(), cursor: None };
            let watch_log = watch_log.get_or_insert_with(first);
            watch_log.cursor = update.cursor.clone().or(watch_log.cursor.take());
            for change in update.changes.iter() {
                world
                    .trace
                    .log(format_args!("a watch reports {:?} {:?}", change.key, change.version));
                let last = watch_log.reported.entry(change.key.clone()).or_default();
                *last = change.version.max(*last);
            }
        }
        if !update.changes.is_empty() {
            world.history.count("watch: reported changes");
        }

        polls_left -= 1;
        if polls_left == 0 {
            return "moved";
        }
        if random.per_mille(50) {
            // Simulate a slow reader.
            sleep(Duration::from_millis(random.between(500, 7_000))).await;
        }
        deadline = Instant::now() + Duration::from_millis(random.between(10, 1_500));
    }
}

/// Records that the watch may have missed a change. The next watch starts without a cursor.
fn discard_cursor(world: &World, gone: WatchGone) -> &'static str {
    world.trace.log(format_args!("a watch cannot resume: {gone}"));
    *world.watch_log.lock() = None;
    match gone {
        WatchGone::Forgotten(_) => "cursor expired",
        WatchGone::Epoch { .. } | WatchGone::ForeignCluster => "epoch changed",
    }
}
