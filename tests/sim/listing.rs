//! A client that lists all keys page by page at one node.

use std::sync::Arc;
use std::time::Duration;

use a3_node::listing::{KeyPage, ListRequest};
use a3_ports::{Entropy, Spawn};
use a3_protocol::listing::Coverage;
use a3_types::{Key, Version};
use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::machine::Seeded;
use crate::world::{Place, World};

const TIMEOUT: Duration = Duration::from_secs(1);
/// A page that takes this long has ignored its deadline.
const STUCK_AFTER: Duration = Duration::from_millis(1_500);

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
    let mut list = List { began: world.tick(), coverage: Coverage::Strict, told: Vec::new() };
    world.trace.note(format_args!("a client lists at {}, {limit} keys a page", place.socket));
    let mut from = Bytes::new();
    loop {
        let page = read_page(world, place, from.clone(), limit).await?;
        list.coverage = list.coverage.min(coverage_of(&page));
        for item in page.items {
            list.told.push((item.key, item.outline.map(|outline| outline.version)));
        }
        let Some(next) = page.next else { break };
        if next <= from {
            world.broken.lock().push(format!("a listing does not advance past {from:?}"));
            return None;
        }
        from = next;
    }
    let coverage = list.coverage;
    world.trace.note(format_args!("{} listed: {list:?}", place.socket));
    world.history.count(&format!("list: {coverage:?}"));
    world.lists.lock().push(list);
    Some(coverage)
}

async fn read_page(world: &World, place: &Place, from: Bytes, limit: usize) -> Option<KeyPage> {
    let (node, life) = place.node()?;
    let request = ListRequest {
        prefix: Bytes::new(),
        delimiter: Bytes::new(),
        from,
        limit,
        values: false,
        partial: false,
    };
    let deadline = Instant::now() + TIMEOUT;
    let (sender, reply) = oneshot::channel();
    life.spawn(async move { drop(sender.send(node.list(request, deadline).await)) }.boxed());
    let Ok(reply) = timeout(STUCK_AFTER, reply).await else {
        world.broken.lock().push(format!("a listing at {} never ended", place.socket));
        return None;
    };
    // The client does not receive a reply that a dying node sent.
    match reply.ok().filter(|_| life.is_alive()) {
        Some(Ok(page)) => return Some(page),
        Some(Err(failure)) => {
            world.trace.note(format_args!("{} failed to list: {failure:?}", place.socket));
            world.history.count("list: failed");
        }
        None => world.history.count("list: died"),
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
