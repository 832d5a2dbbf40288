//! An administrator who revokes access tokens, and a thief who tries them at every node.
//!
//! The rule: once a revocation has succeeded, no node that has stored it or starts later accepts
//! the token. After the recovery, no member accepts a token that any member lists as revoked.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_node::Node;
use a3_ports::{Entropy, Spawn};
use a3_protocol::access::TokenRejection;
use a3_types::{AccessId, AccessToken, Grants, NodeNum};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::machine::Seeded;
use crate::world::{Place, World};
use crate::{aging, faults};

const TRY_EVERY: Duration = Duration::from_millis(10);
/// Maximum number of tokens in one run.
const TOKENS_MAX: usize = 12;

/// The tokens of a world.
#[derive(Default)]
pub(crate) struct Tokens {
    all: Mutex<Vec<AccessToken>>,
    /// The successful revocations, each with the running nodes that it has not reached.
    revoked: Mutex<Vec<(AccessToken, Vec<Weak<Node>>)>>,
}

/// Whether the nodes of this world need tokens.
pub(crate) fn is_in(seed: u64) -> bool {
    Seeded::new(seed, 70).below(5) == 0
}

pub(crate) fn live(world: &Arc<World>, until: Instant) -> Arc<Tokens> {
    let tokens = Arc::<Tokens>::default();
    if is_in(world.seed) {
        world.life.spawn(administrator(world.clone(), tokens.clone(), until).boxed());
        world.life.spawn(thief(world.clone(), tokens.clone()).boxed());
    }
    tokens
}

/// Creates and revokes tokens at any node. A revocation that failed may be repeated.
async fn administrator(world: Arc<World>, tokens: Arc<Tokens>, until: Instant) {
    let random = Seeded::new(world.seed, 71);
    let command = AccessToken::of_command(AccessId::of(random.uuid()), 0);
    let pause_ms = (until - Instant::now()).as_millis() as u64 / TOKENS_MAX as u64;
    while Instant::now() < until {
        sleep(Duration::from_millis(random.between(1, pause_ms))).await;
        let known = tokens.all.lock().clone();
        let place = random.pick(&world.places);
        if known.len() < TOKENS_MAX && (known.is_empty() || random.below(2) == 0) {
            let command = command.clone();
            let created = at(place, async move |node| {
                let grants = Grants { admin: true, ..Grants::default() };
                let token = node.access().new_token("leaked".into(), grants, None);
                node.access().add(token, &command).await.ok()
            });
            let created = created.await;
            tokens.all.lock().extend(created);
        } else {
            let token = random.pick(&known[known.len().saturating_sub(2)..]).clone();
            let missed = revoke(&world, &tokens, place, token).await;
            restart_apart(&world, &missed, until, &random).await;
        }
    }
}

/// Runs a request in the process of a node. It has no result if the node is down or dies.
async fn at<T, F>(place: &Place, request: impl FnOnce(Arc<Node>) -> F) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = Option<T>> + Send + 'static,
{
    let (node, life) = place.node()?;
    let (tell, told) = oneshot::channel();
    life.spawn(request(node).map(|result| drop(tell.send(result))).boxed());
    told.await.ok().flatten()
}

/// Returns the members that a successful revocation has missed.
async fn revoke(world: &World, tokens: &Tokens, place: &Place, token: AccessToken) -> Vec<NodeNum> {
    let id = token.id.clone();
    let informed = at(place, async move |node| node.access().revoke(&id, None).await.ok()).await;
    world.trace.note(format_args!("{} revokes {}: {informed:?}", place.socket, token.id.0));
    let Some(informed) = informed else {
        world.history.count("tokens: a revocation failed");
        return Vec::new();
    };
    world.history.count("tokens: revoked");
    let is_missed = |p: &&Place| !informed.members.contains(&p.number) || !world.is_member(p);
    let running = world.places.iter().filter(is_missed).filter_map(Place::node);
    let running = running.map(|(node, _)| Arc::downgrade(&node)).collect();
    tokens.revoked.lock().push((token, running));
    informed.missing.into_keys().collect()
}

/// Restarts a member that has missed a revocation, while it reaches only some of the others.
async fn restart_apart(world: &World, missed: &[NodeNum], until: Instant, random: &Seeded) {
    // The faults of these worlds need nodes that keep running.
    let keeps_running =
        aging::is_in(world) || world.predecessor.is_some() || world.clocks.is_some();
    let ends = Instant::now() + Duration::from_millis(random.between(500, 2_500));
    if missed.is_empty() || keeps_running || ends > until {
        return;
    }
    let number = *random.pick(missed);
    let Some(place) = world.places.iter().find(|place| place.number == number) else { return };
    let apart = world.places.iter().filter(|other| other.number != number && random.below(3) > 0);
    let links: BTreeSet<_> = apart.map(|other| (place.socket, other.socket)).collect();
    let restart = async {
        world.crash(place);
        world.start(place).await;
        tokio::time::sleep_until(ends).await;
    };
    faults::cut(world, &links, restart).await;
}

/// Tries each revoked token at each node, again and again.
async fn thief(world: Arc<World>, tokens: Arc<Tokens>) {
    loop {
        sleep(TRY_EVERY).await;
        for place in &world.places {
            let Some((node, _)) = place.node().filter(|_| !may_have_gone_back(&world, place))
            else {
                continue;
            };
            for (token, missed) in tokens.revoked.lock().iter() {
                let was_missed = missed.iter().any(|one| one.as_ptr() == Arc::as_ptr(&node));
                match node.access().check(token) {
                    Ok(()) if !was_missed => {
                        let broken = format!("{} accepts the revoked {}", place.socket, token.id.0);
                        world.trace.note(&broken);
                        world.broken.lock().push(broken);
                        return;
                    }
                    Err(TokenRejection::ListIncomplete) => {
                        world.history.count("tokens: a node waited for the list");
                    }
                    _ => {}
                }
            }
        }
    }
}

/// Whether this is one of two members, and its disk went back without the other one noticing yet.
/// One of two may start alone, and then trusts its disk.
fn may_have_gone_back(world: &World, place: &Place) -> bool {
    aging::is_in(world) && world.places.len() == 2 && world.wiped() == Some(place.number)
}

/// Waits until all members are ready for tokens, and agree on each one.
pub(crate) async fn agree(world: &World, tokens: &Tokens) -> Result<(), String> {
    let created = tokens.all.lock().clone();
    let is_agreed = |token: &AccessToken| {
        let judged = |place: &&Place| place.node().map(|(node, _)| node.access().check(token));
        let all: Vec<_> = world.member_places().iter().map(judged).collect();
        let is_revoked = tokens.revoked.lock().iter().any(|(one, _)| one == token);
        all.iter().all(|one| *one == Some(Err(TokenRejection::Revoked)))
            || !is_revoked && all.iter().all(|one| *one == Some(Ok(())))
    };
    world.until("all members agree on each token", || created.iter().all(is_agreed)).await?;
    world.broken.lock().first().cloned().map_or(Ok(()), Err)
}
