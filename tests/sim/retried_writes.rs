//! Retries a plain write whose first attempt went to a slow node, while a rival updates the value.
//!
//! The client puts 100, gives up, and retries at another node. The rival waits until it reads 100,
//! and adds -1. If it has read that before the retry began, and its update succeeds, 99 must remain.
//! In some runs, the clock of the slow node lags, so that its attempt looks older than the call.

use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::kv::request::{ConditionalPut, Get, NewContent, Put, ReadPurpose, Write};
use a3_ports::Entropy;
use a3_types::{Addition, Condition, Edit, Key, Level, Ttl, Update};
use tokio::time::{Instant, sleep, sleep_until};

use crate::runtime::SimRng;
use crate::violation::{Verdict, Violation};
use crate::world::{Machine, World};

const ROUNDS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Less than any run's `CLOCK_SKEW_MAX`.
const CLOCK_LAG_MS: i64 = 1_000;
/// A retry allows only for a lag that its node has measured, which the manual says may take this long.
const CLOCK_MEASUREMENT_TIME: Duration = Duration::from_secs(30);

pub(crate) fn is_enabled(seed: u64) -> bool {
    SimRng::new(seed, 96).below(8) == 0
}

pub(crate) async fn run(world: &Arc<World>) -> Verdict {
    let random = SimRng::new(world.seed, 97);
    let mut members = world.member_machines();
    if members.len() < 3 {
        return Ok(());
    }
    let first = random.below(members.len() as u64) as usize;
    members.rotate_left(first);

    let slow = members[0];
    if random.below(2) == 0 {
        slow.clock.step(-CLOCK_LAG_MS);
    }
    sleep(CLOCK_MEASUREMENT_TIME).await;

    for round in 0..ROUNDS {
        let key = Key::new(format!("retried/{round}")).unwrap();
        let race = Race { world, random: &random, key, slow, others: &members[1..] };
        world.network.slow(slow.socket, Duration::from_millis(*random.pick(&[0, 100, 900])));
        race.run().await?;
        world.network.slow(slow.socket, Duration::ZERO);
        sleep(TIMEOUT).await;
    }

    slow.clock.correct();
    Ok(())
}

struct Race<'a> {
    world: &'a World,
    random: &'a SimRng,
    key: Key,
    slow: &'a Machine,
    others: &'a [&'a Machine],
}

impl Race<'_> {
    async fn run(&self) -> Verdict {
        let (first_node, _) = self.slow.node().ok_or("a member has stopped")?;
        let (second_node, _) =
            self.random.pick(self.others).node().ok_or("a member has stopped")?;
        let (rival_node, _) = self.random.pick(self.others).node().ok_or("a member has stopped")?;
        let level = *self.random.pick(&[Level::Quorum, Level::Quorum, Level::Linearizable]);
        let ttl = Ttl::from_ms(600_000).filter(|_| self.random.below(2) == 0);
        let first_attempt_ms = self.slow.clock.true_time_ms();
        let retry_at = Instant::now() + Duration::from_millis(self.random.between(1, 2_500));

        let put = |first_attempt_ms| {
            Write::Plain(Put {
                key: self.key.clone(),
                content: NewContent::Value { bytes: "100".into(), content_type: None, ttl },
                level,
                deadline: (Instant::now() + TIMEOUT).into(),
                first_attempt_ms,
            })
        };
        let retry = async {
            sleep_until(retry_at).await;
            second_node.write(put(Some(first_attempt_ms))).await
        };
        let rival = self.update_if_stored_before(&rival_node, retry_at);
        let (_, retried, is_updated) =
            tokio::join!(biased; first_node.write(put(None)), retry, rival);
        if !is_updated {
            return Ok(());
        }

        self.world.history.count(match retried {
            Ok(_) => "retried write: completed its attempt",
            Err(_) => "retried write: failed after an update",
        });
        match self.read(&rival_node).await {
            Some(value) if value != b"99" => {
                let explanation = format!("a retry undid an update of {:?}: {retried:?}", self.key);
                Err(Violation::new("at-most-once execution", explanation))
            }
            _ => Ok(()),
        }
    }

    /// Adds -1 if the first attempt can be read before `retry_at`. Returns whether that succeeded.
    async fn update_if_stored_before(&self, node: &Node, retry_at: Instant) -> bool {
        while Instant::now() < retry_at && self.read(node).await.is_none_or(|value| value != b"100")
        {
            sleep(POLL_INTERVAL).await;
        }
        if Instant::now() >= retry_at {
            return false;
        }

        // The update may come before the retry, during it, or after it.
        sleep(Duration::from_millis(self.random.below(1_000))).await;
        let update = ConditionalPut {
            key: self.key.clone(),
            condition: Condition::default(),
            edit: Edit::Update { update: Update::Add(Addition::new(-1)), ttl: None },
            idempotency: None,
            deadline: (Instant::now() + TIMEOUT).into(),
        };
        node.write(Write::Conditional(update)).await.is_ok()
    }

    async fn read(&self, node: &Node) -> Option<Vec<u8>> {
        let deadline = Instant::now() + TIMEOUT;
        let get = Get {
            key: self.key.clone(),
            level: Level::Linearizable,
            deadline: deadline.into(),
            purpose: ReadPurpose::Value,
        };
        Some(node.get(get, || deadline).await.ok()?.value().to_vec())
    }
}
