//! Fills disks in a recovered cluster. A full disk still stores promises and tombstones but rejects
//! values, which lets these scenarios control which replicas accept a write. They check that:
//!
//! - A write that every replica has rejected is `not_applied`.
//! - A retry only returns a result that Paxos chose, even after a purge.
//! - A record that makes a condition fail is stored on a majority.

use std::time::Duration;

use a3_ports::Entropy;
use a3_types::{Level, NodeNum};
use tokio::time::{Instant, sleep, sleep_until};

use crate::availability::CLOCK_CORRECTION_DELAY;
use crate::clients::send_recorded;
use crate::history::{Action, Conditional, Precondition, Request, Response};
use crate::runtime::SimRng;
use crate::world::World;

const CLIENT: usize = 94;

type Verdict = Result<(), String>;

pub(crate) fn is_enabled(world: &World) -> bool {
    let one_in = if world.grace.is_some() { 3 } else { 8 };
    world.clocks.is_none() && SimRng::new(world.seed, 86).below(one_in) == 0
}

pub(crate) async fn run(world: &World, clocks_corrected_at: Instant) -> Verdict {
    sleep_until(clocks_corrected_at + CLOCK_CORRECTION_DELAY).await;
    let random = SimRng::new(world.seed, 87);
    let members = world.member_indexes();
    let client = Client { world, index: *random.pick(&members) };

    client.rejected_writes_are_not_applied().await?;

    let homes = Vec::from_iter(world.homes(&world.keys()[0]));
    if world.grace.is_some() && homes.len() >= 3 {
        let pause = Duration::from_secs(random.between(10, 45));
        client.overruled_result_is_not_returned(*random.pick(&homes), pause).await?;
    }
    if homes.len() >= 3 {
        client.failed_condition_stays_true(*random.pick(&homes)).await?;
    }
    Ok(())
}

struct Client<'a> {
    world: &'a World,
    index: usize,
}

impl Client<'_> {
    async fn rejected_writes_are_not_applied(&self) -> Verdict {
        self.reject_values_at(|_| true);
        for (text, options) in
            [("full1", None), ("full2", conditional(Precondition::Unconditional, Some("full")))]
        {
            let response = self.send(Action::Put(text.into()), options).await;
            if !matches!(response.label(), "disk full" | "not applied") {
                return Err(format!(
                    "every replica rejected {text}, but the response was {response:?}"
                ));
            }
        }

        self.world.history.count("full disks: every replica rejected a write");
        self.reject_values_at(|_| false);
        Ok(())
    }

    /// Only one replica accepts the request for a lock. Without it, another client takes the lock
    /// and releases it. After the pause, in which the purge runs, the first client retries.
    async fn overruled_result_is_not_returned(
        &self,
        sole_replica: NodeNum,
        pause: Duration,
    ) -> Verdict {
        let acquire = || {
            self.send(
                Action::Put("full3".into()),
                conditional(Precondition::Absent, Some("overruled")),
            )
        };
        self.send(Action::Delete, conditional(Precondition::Exists, None)).await;
        self.reject_values_at(|node| node != sole_replica);
        acquire().await;
        self.reject_values_at(|_| false);

        let take_and_release = async {
            let taken = self
                .send(Action::Put("full4".into()), conditional(Precondition::Absent, None))
                .await;
            (taken, self.send(Action::Delete, conditional(Precondition::Exists, None)).await)
        };
        let (taken, released) = self.with_member_down(sole_replica, take_and_release).await?;
        let (Response::Wrote(_), Response::Wrote(released)) = (taken, released) else {
            return Ok(());
        };

        sleep(pause).await;
        let Response::Wrote(retry) = acquire().await else { return Ok(()) };
        self.world.history.count("full disks: a preempted request was retried");
        if retry.version <= released.version {
            return Err(format!("a retry returned a result that was never chosen: {retry:?}"));
        }
        Ok(())
    }

    /// Only one replica stores a plain write, and a create may fail because of it. Without that
    /// replica, the next create must fail for the same record. `checks::linear` verifies this.
    async fn failed_condition_stays_true(&self, sole_replica: NodeNum) -> Verdict {
        let create = |text: &str| {
            self.send(Action::Put(text.into()), conditional(Precondition::Absent, None))
        };
        self.reject_values_at(|node| node != sole_replica);
        self.send(Action::Put("full5".into()), None).await;
        self.reject_values_at(|_| false);
        create("full6").await;
        self.with_member_down(sole_replica, create("full7")).await?;
        Ok(())
    }

    /// Runs `work` while the given member is down.
    async fn with_member_down<T>(
        &self,
        node: NodeNum,
        work: impl Future<Output = T>,
    ) -> Result<T, String> {
        let machines = self.world.member_machines();
        let machine =
            machines.iter().find(|machine| machine.number == node).ok_or("no such member")?;
        self.world.crash(machine);
        let result = work.await;
        self.world.start(machine).await;
        Ok(result)
    }

    fn reject_values_at(&self, rejects: impl Fn(NodeNum) -> bool) {
        for machine in &self.world.machines {
            machine.disk.set_rejects_values(rejects(machine.number));
        }
    }

    async fn send(&self, action: Action, conditional: Option<Conditional>) -> Response {
        let level = if conditional.is_some() { Level::Linearizable } else { Level::Quorum };
        let request = Request { key: self.world.keys()[0].clone(), level, action, conditional };
        send_recorded(self.world, CLIENT, self.index, request).await
    }
}

fn conditional(precondition: Precondition, name: Option<&str>) -> Option<Conditional> {
    Some(Conditional { precondition, idempotency: name.map(str::to_owned) })
}
