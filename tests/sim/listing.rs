//! A client that lists all keys page by page at one node.

use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::listing::{KeyPage, ListRequest, ListingFailure};
use a3_ports::{Entropy, Spawn};
use a3_protocol::listing::Coverage;
use a3_types::{Key, Version};
use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::machine::Seeded;
use crate::world::World;

const TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of pages of a listing. Each has its own timeout.
const PAGES: usize = 5;

/// A listing that reached its end.
#[derive(Clone, Debug)]
pub(crate) struct List {
    /// When the listing began, as a position in the order of events.
    pub(crate) began: u64,
    /// The weakest coverage that any page reported.
    pub(crate) coverage: Coverage,
    /// The keys in the order in which they were returned.
    pub(crate) told: Vec<(Key, Option<Version>)>,
}

/// Whether this world has the client. A separate random stream decides it, so that other worlds
/// stay the same.
pub(crate) fn is_in(seed: u64) -> bool {
    Seeded::new(seed, 4).below(8) == 0
}

/// Lists at random nodes until the storm ends.
pub(crate) async fn client(world: Arc<World>, until: Instant) {
    let random = Seeded::new(world.seed, 5);
    while Instant::now() < until {
        sleep(Duration::from_millis(random.between(50, 1_500))).await;
        let at = random.below(world.places.len() as u64) as usize;
        let limit = random.between(1, 3) as usize;
        list(&world, at, limit).await;
    }
}

/// Lists all keys at one node and records the result for `checks::listing`. Returns the coverage,
/// or `None` if the listing failed.
pub(crate) async fn list(world: &World, at: usize, limit: usize) -> Option<Coverage> {
    let place = &world.places[at];
    let (node, life) = place.node()?;
    let began = world.tick();
    world.trace.note(format_args!("a client lists at {}, {limit} keys a page", place.socket));
    let (tell, told) = oneshot::channel();
    let work = pages(node, limit);
    life.spawn(async move { drop(tell.send(work.await)) }.boxed());
    let told = timeout(TIMEOUT * PAGES as u32 + Duration::from_millis(500), told).await;
    let Ok(told) = told else {
        world.broken.lock().push(format!("a list at {} never ended", place.socket));
        return None;
    };
    // The client does not receive a reply that a dying node sent.
    match told.ok().filter(|_| life.is_alive()) {
        None => world.history.count("list: died"),
        Some(Err(failure)) => {
            world.trace.note(format_args!("{} failed to list: {failure:?}", place.socket));
            world.history.count("list: failed");
        }
        Some(Ok((told, coverage))) => {
            let list = List { began, coverage, told };
            world.trace.note(format_args!("{} listed: {list:?}", place.socket));
            world.history.count(&format!("list: {coverage:?}"));
            world.lists.lock().push(list);
            return Some(coverage);
        }
    }
    None
}

fn coverage_of(page: &KeyPage) -> Coverage {
    match (page.strict, page.covered) {
        (true, _) => Coverage::Strict,
        (false, true) => Coverage::Covered,
        (false, false) => Coverage::Partial,
    }
}

type Told = (Vec<(Key, Option<Version>)>, Coverage);

async fn pages(node: Arc<Node>, limit: usize) -> Result<Told, ListingFailure> {
    let (mut told, mut coverage, mut from) = (Vec::new(), Coverage::Strict, Bytes::new());
    for _ in 0..PAGES {
        let question = ListRequest {
            prefix: Bytes::new(),
            delimiter: Bytes::new(),
            from: from.clone(),
            limit,
            values: false,
            partial: false,
        };
        let page = node.list(question, Instant::now() + TIMEOUT).await?;
        coverage = coverage.min(coverage_of(&page));
        told.extend(
            page.items
                .into_iter()
                .map(|item| (item.key, item.outline.map(|outline| outline.version))),
        );
        let Some(next) = page.next else { return Ok((told, coverage)) };
        from = next;
    }
    // The limit of pages is reached, so the listing is incomplete.
    Err(ListingFailure {
        kind: a3_node::kv::request::FailureKind::TimedOut,
        slots: a3_types::SlotSet::NONE,
        failed: Vec::new(),
    })
}
