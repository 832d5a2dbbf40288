//! An administrator who revokes access tokens, and a thief who tries them at every node.
//!
//! Once a revocation has succeeded, the token must be rejected by every node that stored the
//! revocation or starts later. After recovery, all members must agree on which tokens are revoked.
//!
//! The exception to the first rule is a node whose disk was rolled back in a two-member cluster.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_node::Node;
use a3_ports::{Entropy, Spawn};
use a3_protocol::access::TokenRejection;
use a3_types::{AccessToken, AccessTokenId, Grants, NodeNum};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::runtime::SimRng;
use crate::violation::Verdict;
use crate::world::{Machine, World};
use crate::{faults, rollback};

const THEFT_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of tokens in one run.
const TOKENS_MAX: usize = 12;

/// The tokens created during a run.
#[derive(Default)]
pub(crate) struct Tokens {
    all: Mutex<Vec<AccessToken>>,
    /// The successful revocations, each with the running nodes that it has not reached.
    revoked: Mutex<Vec<(AccessToken, Vec<Weak<Node>>)>>,
}

/// Whether the nodes require access tokens in this run.
pub(crate) fn is_enabled(seed: u64) -> bool {
    SimRng::new(seed, 70).below(5) == 0
}

pub(crate) fn spawn(world: &Arc<World>, deadline: Instant) -> Arc<Tokens> {
    let tokens = Arc::<Tokens>::default();
    if is_enabled(world.seed) {
        world.harness.spawn(administrator(world.clone(), tokens.clone(), deadline).boxed());
        world.harness.spawn(thief(world.clone(), tokens.clone()).boxed());
    }
    tokens
}

/// Creates and revokes tokens on random nodes. A failed revocation may be retried.
async fn administrator(world: Arc<World>, tokens: Arc<Tokens>, deadline: Instant) {
    let random = SimRng::new(world.seed, 71);
    let command = AccessToken::for_cli(AccessTokenId::from_random(random.uuid()), 0);
    let pause_ms = (deadline - Instant::now()).as_millis() as u64 / TOKENS_MAX as u64;

    while Instant::now() < deadline {
        sleep(Duration::from_millis(random.between(1, pause_ms))).await;
        let known = tokens.all.lock().clone();
        let machine = random.pick(&world.machines);

        if known.len() < TOKENS_MAX && (known.is_empty() || random.below(2) == 0) {
            let command = command.clone();
            let created = run_on_node(machine, async move |node| {
                let grants = Grants { admin: true, ..Grants::default() };
                let token = node.access().new_token("leaked".into(), grants, None);
                node.access().add(token, &command).await.ok()
            });
            let created = created.await;
            tokens.all.lock().extend(created);
        } else {
            let token = random.pick(&known[known.len().saturating_sub(2)..]).clone();
            let missed = revoke(&world, &tokens, machine, token).await;
            restart_partitioned(&world, &missed, deadline, &random).await;
        }
    }
}

/// Runs a request inside a node's process. Returns `None` if the node is down or dies.
async fn run_on_node<T, F>(machine: &Machine, request: impl FnOnce(Arc<Node>) -> F) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = Option<T>> + Send + 'static,
{
    let (node, process) = machine.node()?;
    let (sender, receiver) = oneshot::channel();
    process.spawn(request(node).map(|result| drop(sender.send(result))).boxed());
    receiver.await.ok().flatten()
}

/// Revokes the token. If that succeeds, returns the members that the revocation did not reach.
async fn revoke(
    world: &World,
    tokens: &Tokens,
    machine: &Machine,
    token: AccessToken,
) -> Vec<NodeNum> {
    let id = token.id.clone();
    let informed =
        run_on_node(machine, async move |node| node.access().revoke(&id, None).await.ok()).await;
    world.trace.log(format_args!("{} revokes {}: {informed:?}", machine.socket, token.id.0));
    let Some(informed) = informed else {
        world.history.count("tokens: a revocation failed");
        return Vec::new();
    };
    world.history.count("tokens: revoked");

    let is_missed = |p: &&Machine| !informed.members.contains(&p.number) || !world.is_member(p);
    let running = world.machines.iter().filter(is_missed).filter_map(Machine::node);
    let running = running.map(|(node, _)| Arc::downgrade(&node)).collect();
    tokens.revoked.lock().push((token, running));
    informed.missing.into_keys().collect()
}

/// Restarts a member that missed a revocation, with its links to some peers cut.
async fn restart_partitioned(
    world: &World,
    missed: &[NodeNum],
    deadline: Instant,
    random: &SimRng,
) {
    // These scenarios rely on nodes not being restarted behind their back.
    let keeps_running =
        rollback::is_enabled(world) || world.predecessor.is_some() || world.clocks.is_some();
    let ends_at = Instant::now() + Duration::from_millis(random.between(500, 2_500));
    if missed.is_empty() || keeps_running || ends_at > deadline {
        return;
    }

    let number = *random.pick(missed);
    let Some(machine) = world.machines.iter().find(|machine| machine.number == number) else {
        return;
    };
    let unreachable =
        world.machines.iter().filter(|other| other.number != number && random.below(3) > 0);
    let links: BTreeSet<_> = unreachable.map(|other| (machine.socket, other.socket)).collect();

    let restart = async {
        world.crash(machine);
        world.start(machine).await;
        tokio::time::sleep_until(ends_at).await;
    };
    faults::cut(world, &links, restart).await;
}

/// Keeps trying every revoked token on every node.
async fn thief(world: Arc<World>, tokens: Arc<Tokens>) {
    loop {
        sleep(THEFT_INTERVAL).await;
        for machine in &world.machines {
            let Some((node, _)) = machine.node() else { continue };
            if may_trust_stale_disk(&world, machine) {
                continue;
            }

            for (token, missed) in tokens.revoked.lock().iter() {
                let was_missed = missed.iter().any(|entry| entry.as_ptr() == Arc::as_ptr(&node));
                match node.access().check(token) {
                    Ok(()) if !was_missed => {
                        let violation =
                            format!("{} accepts the revoked token {}", machine.socket, token.id.0);
                        world.trace.log(&violation);
                        world.report(violation);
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

/// Whether this disk was rolled back in a two-member cluster. Such a member may start on its own,
/// and then trusts its disk until its peer notices the rollback.
fn may_trust_stale_disk(world: &World, machine: &Machine) -> bool {
    rollback::is_enabled(world)
        && world.machines.len() == 2
        && world.wiped() == Some(machine.number)
}

/// Waits until all members agree on whether each token is revoked.
pub(crate) async fn wait_for_agreement(world: &World, tokens: &Tokens) -> Verdict {
    let created = tokens.all.lock().clone();
    let is_agreed = |token: &AccessToken| {
        let check_on =
            |machine: &&Machine| machine.node().map(|(node, _)| node.access().check(token));
        let all: Vec<_> = world.member_machines().iter().map(check_on).collect();
        let is_revoked = tokens.revoked.lock().iter().any(|(entry, _)| entry == token);
        all.iter().all(|entry| *entry == Some(Err(TokenRejection::Revoked)))
            || !is_revoked && all.iter().all(|entry| *entry == Some(Ok(())))
    };

    world.wait_until("all members agree on each token", || created.iter().all(is_agreed)).await?;
    world.violations.lock().first().cloned().map_or(Ok(()), Err)
}
