//! Aborts a topology change in the middle of a page, while some slots have no quorum.
//!
//! A partial listing must list each key or name its slot, even if that slot has a quorum again by
//! the end of the page. The storm's pages need only one scan per node, so they never span two
//! epochs. This phase stores enough bytes in one slot for a second scan, and delays the coordinator.

use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::kv::request::{NewContent, Put, Write};
use a3_node::listing::ListRequest;
use a3_ports::Entropy;
use a3_protocol::topology::change::TopologyRequest as Change;
use a3_types::limits::{LISTING_ITEMS_MAX, SCAN_BYTES_MAX};
use a3_types::{Key, Level, Slot, TokenSeed};
use tokio::time::{Instant, sleep, timeout};

use crate::changes::try_begin;
use crate::runtime::SimRng;
use crate::violation::{Verdict, Violation};
use crate::world::World;

const PREFIX: &str = "paged/";
const SMALL_KEYS: usize = 24;
/// All but two of these fit in one scan.
const LARGE_KEYS: usize = 12;
const MESSAGE_DELAY: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(5);
const PAGES: usize = 6;

pub(crate) fn is_enabled(world: &World) -> bool {
    world.changes_topology() && SimRng::new(world.seed, 94).below(2) == 0
}

pub(crate) async fn run(world: &Arc<World>) -> Verdict {
    let random = SimRng::new(world.seed, 95);
    let topology = world.topology().ok_or("no disk has a topology")?;
    let seed = TokenSeed::for_cluster(topology.cluster_id);
    let mut members = world.members_up();
    if members.len() < 3 {
        return Ok(());
    }

    let first = random.below(members.len() as u64) as usize;
    members.rotate_left(first);
    let (survivors, victims) = members.split_at(members.len() / 2 + 1);
    let (lister, _) = world.machines[survivors[0]].node().ok_or("a member has stopped")?;
    let (operator, _) = world.machines[survivors[1]].node().ok_or("a member has stopped")?;
    let keys = store_keys(&lister, seed).await;

    // The slots that move to a victim are the ones that the abort makes available again.
    let gainer = world.machines[victims[0]].number;
    if !try_begin(world, survivors[1], Change::Weight(gainer, 9)).await {
        return Ok(());
    }
    for victim in victims {
        world.crash(&world.machines[*victim]);
    }
    world.network.slow(world.machines[survivors[0]].socket, MESSAGE_DELAY);

    let abort = async {
        sleep(Duration::from_millis(random.between(500, 2_500))).await;
        drop(timeout(TIMEOUT, operator.abort_change()).await);
    };
    let list = async {
        for _ in 0..PAGES {
            check_page(world, &lister, &keys, seed).await?;
        }
        Ok(())
    };
    let (verdict, ()) = tokio::join!(biased; list, abort);

    world.network.slow(world.machines[survivors[0]].socket, Duration::ZERO);
    verdict
}

/// Stores small keys in any slots, followed by large ones in a single slot. Returns the keys whose
/// writes were acknowledged.
async fn store_keys(node: &Node, seed: TokenSeed) -> Vec<Key> {
    let named = |group| (0..).map(move |i| Key::new(format!("{PREFIX}{group}{i}")).unwrap());
    let small = named("a").take(SMALL_KEYS).map(|key| (key, 1));
    let large = named("b").filter(|key| key.token(seed).slot() == Slot(0)).take(LARGE_KEYS);
    let large = large.map(|key| (key, SCAN_BYTES_MAX / (LARGE_KEYS - 2)));

    let mut stored = Vec::new();
    for (key, bytes) in small.chain(large) {
        let put = Put {
            key: key.clone(),
            content: NewContent::value("v".repeat(bytes)),
            level: Level::Quorum,
            deadline: (Instant::now() + TIMEOUT).into(),
            first_attempt_ms: None,
        };
        if node.write(Write::Plain(put)).await.is_ok() {
            stored.push(key);
        }
    }
    stored
}

async fn check_page(world: &World, node: &Node, keys: &[Key], seed: TokenSeed) -> Verdict {
    let request = ListRequest {
        prefix: PREFIX.into(),
        delimiter: "".into(),
        range: a3_types::KeyRange::default(),
        limit: LISTING_ITEMS_MAX,
        values: true,
        partial: true,
        level: Level::Quorum,
    };
    let Ok(page) = node.list(request, Instant::now() + TIMEOUT).await else { return Ok(()) };
    if !page.missing.is_empty() {
        world.history.count("list: partial");
    }

    let is_on_page = |key: &&Key| page.next.as_ref().is_none_or(|next| key.as_bytes() < &next[..]);
    for key in keys.iter().filter(is_on_page) {
        let is_listed = page.items.iter().any(|item| item.key == *key);
        if !is_listed && !page.missing.contains(key.token(seed).slot()) {
            let explanation = format!("a partial listing omitted {key:?} without naming its slot");
            return Err(Violation::new("complete listings", explanation));
        }
    }
    Ok(())
}
