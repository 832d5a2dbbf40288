//! A client that lists all keys page by page at one node.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use a3_node::listing::{KeyPage, ListRequest};
use a3_ports::{Entropy, Spawn};
use a3_types::{Direction, Key, KeyRange, Level, Version};
use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::runtime::SimRng;
use crate::world::{Machine, World};

const TIMEOUT: Duration = Duration::from_secs(1);
/// A page that takes this long has ignored its deadline.
const STUCK_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A completed listing.
#[derive(Clone)]
pub(crate) struct List {
    /// The logical time at which the listing began.
    pub(crate) started_at: u64,
    /// When the last page arrived.
    pub(crate) finished_at: Instant,
    /// Whether no page relied on a fallback.
    pub(crate) is_strict: bool,
    /// The keys in the order in which they were returned, or its opposite for a reverse listing.
    pub(crate) listed: Vec<(Key, Option<Version>)>,
}

/// Omits the times, because an `Instant` prints differently in every run.
impl fmt::Debug for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.kind(), self.listed)
    }
}

impl List {
    fn kind(&self) -> &'static str {
        if self.is_strict { "strict" } else { "sloppy" }
    }
}

/// Decided by a separate random stream, so that this client does not affect other runs.
pub(crate) fn is_enabled(seed: u64) -> bool {
    SimRng::new(seed, 4).below(4) == 0
}

/// Lists at random nodes until the storm ends.
pub(crate) async fn client(world: Arc<World>, deadline: Instant) {
    let random = SimRng::new(world.seed, 5);
    while Instant::now() < deadline {
        sleep(Duration::from_millis(random.between(50, 1_500))).await;
        let index = random.below(world.machines.len() as u64) as usize;
        let limit = random.between(1, 3) as usize;
        list(&world, index, limit).await;
    }
}

/// Lists all keys at one node and records the result for `checks::listing`. Returns whether the
/// listing was strict, or `None` if it failed.
pub(crate) async fn list(world: &World, index: usize, limit: usize) -> Option<bool> {
    let machine = &world.machines[index];
    let started_at = world.tick();
    // The direction uses no random number, so that it does not affect the rest of the run.
    let direction = Direction::from_reverse((world.seed ^ started_at) % 2 == 1);
    let socket = machine.socket;
    world.trace.log(format_args!("a client lists at {socket}, {limit} per page, {direction:?}"));

    let mut is_strict = true;
    let mut listed = Vec::new();
    let mut range = KeyRange { direction, ..KeyRange::default() };
    loop {
        let page = read_page(world, machine, range.clone(), limit).await?;
        is_strict &= page.strict;
        for item in page.items {
            listed.push((item.key, item.outline.map(|outline| outline.version)));
        }

        let Some(next) = page.next else { break };
        if direction.order(&next, &range.start()).is_le() {
            world.report(format!("a listing does not advance in {range:?}"));
            return None;
        }
        range = range.rest_at(next);
    }
    if direction == Direction::Reverse {
        listed.reverse();
    }

    let list = List { started_at, finished_at: Instant::now(), is_strict, listed };
    world.trace.log(format_args!("{} listed: {list:?}", machine.socket));
    world.history.count(&format!("list: {}", list.kind()));
    world.lists.lock().push(list);
    Some(is_strict)
}

async fn read_page(
    world: &World,
    machine: &Machine,
    range: KeyRange,
    limit: usize,
) -> Option<KeyPage> {
    let (node, process) = machine.node()?;
    let request = ListRequest {
        prefix: Bytes::new(),
        delimiter: Bytes::new(),
        range,
        limit,
        values: false,
        partial: false,
        level: Level::Quorum,
    };

    let deadline = Instant::now() + TIMEOUT;
    let (sender, reply) = oneshot::channel();
    process.spawn(async move { drop(sender.send(node.list(request, deadline).await)) }.boxed());
    let Ok(reply) = timeout(STUCK_TIMEOUT, reply).await else {
        world.report(format!("a listing at {} never finished", machine.socket));
        return None;
    };

    // The client does not receive a reply that a dying node sent.
    match reply.ok().filter(|_| process.is_alive()) {
        Some(Ok(page)) => return Some(page),
        Some(Err(failure)) => {
            world.trace.log(format_args!("{} failed to list: {failure:?}", machine.socket));
            world.history.count("list: failed");
        }
        None => world.history.count("list: died"),
    }
    None
}
