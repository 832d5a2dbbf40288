//! A client that watches all keys, at one node after the other. Each watch resumes from the last
//! cursor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_node::watch::{ActiveWatch, Cursor, WatchEnd, WatchError, WatchGone};
use a3_ports::Entropy;
use a3_types::{Key, Version};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::machine::{Life, Seeded};
use crate::world::World;

/// The timeout for the start of a watch.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long a recovered world needs until a watch has reported every change. A member that
/// restarted covers its slots again after some seconds.
pub(crate) const LAST_WORDS: Duration = Duration::from_secs(20);

/// The changes that were received since a watch last started without a cursor.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    /// When that watch began, as a position in the order of events.
    pub(crate) began: u64,
    /// The greatest version that was received of each key.
    pub(crate) told: BTreeMap<Key, Version>,
    cursor: Option<Arc<Cursor>>,
}

/// Whether this world has the client. A separate random stream decides it, so that other worlds
/// stay the same.
pub(crate) fn is_in(seed: u64) -> bool {
    Seeded::new(seed, 6).below(8) == 0
}

/// Whether the client opens further watches, so that its watch moves to the feed of the node.
fn has_others(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

/// Watches until the world ends.
pub(crate) async fn client(world: Arc<World>) {
    let random = Seeded::new(world.seed, 7);
    loop {
        let place = &world.places[random.below(world.places.len() as u64) as usize];
        if let Some((node, life)) = place.node() {
            let cursor = world.seen.lock().as_ref().and_then(|seen| seen.cursor.clone());
            let mut others = Vec::new();
            for _ in 0..if has_others(world.seed) { 3 } else { 0 } {
                others
                    .push(node.watch("other", Bytes::new(), None, Instant::now() + TIMEOUT).await);
            }
            let begun = node
                .watch("client", Bytes::new(), cursor.as_deref(), Instant::now() + TIMEOUT)
                .await;
            let word = match begun {
                _ if !life.is_alive() => "died",
                Ok(watching) => {
                    world
                        .trace
                        .note(format_args!("a watch begins at {}, from {cursor:?}", place.socket));
                    follow(&world, watching, &life, &random).await
                }
                Err(WatchError::Busy) => "not begun",
                Err(WatchError::Gone(gone)) => has_gone(&world, gone),
                Err(WatchError::Failed { kind, slots, failed }) => {
                    let (many, at) = (slots.count(), place.socket);
                    world.trace.note(format_args!(
                        "no watch at {at}, {kind}: {many} slots, {failed:?}, from {cursor:?}"
                    ));
                    "not begun"
                }
            };
            world.history.count(&format!("watch: {word}"));
        }
        sleep(Duration::from_millis(random.between(20, 1_000))).await;
    }
}

/// Follows a watch until the client moves to another node, or the node dies.
async fn follow(
    world: &World,
    mut watching: ActiveWatch,
    life: &Life,
    random: &Seeded,
) -> &'static str {
    let began = world.tick();
    let mut looks = random.between(2, 30);
    let mut until = Instant::now();
    loop {
        let news = watching.next(until).await;
        if !life.is_alive() {
            // The client does not receive changes that a dying node sent.
            return "died";
        }
        let news = match news {
            Ok(news) => news,
            Err(WatchEnd::Gone(gone)) => return has_gone(world, gone),
            Err(WatchEnd::Stalled) => return "stalled",
        };
        {
            let mut seen = world.seen.lock();
            let first = || Seen { began, told: BTreeMap::new(), cursor: None };
            let seen = seen.get_or_insert_with(first);
            seen.cursor = news.cursor.clone().or(seen.cursor.take());
            for change in news.changes.iter() {
                world
                    .trace
                    .note(format_args!("a watch tells {:?} {:?}", change.key, change.version));
                let last = seen.told.entry(change.key.clone()).or_default();
                *last = change.version.max(*last);
            }
        }
        if !news.changes.is_empty() {
            world.history.count("watch: told");
        }
        looks -= 1;
        if looks == 0 {
            return "moved";
        }
        if random.per_mille(50) {
            // Simulate a slow reader.
            sleep(Duration::from_millis(random.between(500, 7_000))).await;
        }
        until = Instant::now() + Duration::from_millis(random.between(10, 1_500));
    }
}

/// Records that the watch may have missed a change. The next watch starts without a cursor.
fn has_gone(world: &World, gone: WatchGone) -> &'static str {
    world.trace.note(format_args!("a watch has gone: {gone}"));
    *world.seen.lock() = None;
    match gone {
        WatchGone::Forgotten(_) => "forgotten",
        WatchGone::Epoch { .. } | WatchGone::Foreign => "another epoch",
    }
}
