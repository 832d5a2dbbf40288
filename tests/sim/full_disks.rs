//! Disks at their watermark, in a recovered cluster. They still promise and delete, and reject
//! values. So a test can choose the replicas that accept a state.
//!
//! - A write that every replica has rejected is `not_applied`.
//! - A result that a retry returns was chosen, also after a purge.
//! - A record for which a condition failed is on a majority.

use std::time::Duration;

use a3_ports::Entropy;
use a3_types::{Level, NodeNum};
use tokio::time::{Instant, sleep, sleep_until};

use crate::availability::CLOCK_CORRECTED_FOR;
use crate::clients::operation;
use crate::history::{Ask, Request, Terms, Told, Wish};
use crate::machine::Seeded;
use crate::world::World;

const CLIENT: usize = 94;

type Verdict = Result<(), String>;

pub(crate) fn is_in(world: &World) -> bool {
    let one_in = if world.grace.is_some() { 3 } else { 8 };
    world.clocks.is_none() && Seeded::new(world.seed, 86).below(one_in) == 0
}

/// Runs the whole phase. `corrected` is when the clocks were corrected.
pub(crate) async fn results_are_true(world: &World, corrected: Instant) -> Verdict {
    sleep_until(corrected + CLOCK_CORRECTED_FOR).await;
    let random = Seeded::new(world.seed, 87);
    let members: Vec<usize> =
        (0..world.places.len()).filter(|at| world.is_member(&world.places[*at])).collect();
    let client = Client { world, at: *random.pick(&members) };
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
    at: usize,
}

impl Client<'_> {
    async fn rejected_writes_are_not_applied(&self) -> Verdict {
        self.reject_values_at(|_| true);
        for (text, terms) in [("full1", None), ("full2", terms(Wish::Nothing, Some("full")))] {
            let told = self.send(Ask::Put(text.into()), terms).await;
            if !matches!(told.word(), "disk full" | "not applied") {
                return Err(format!(
                    "every replica has rejected {text}, and its result is {told:?}"
                ));
            }
        }
        self.world.history.count("full disks: all rejected a write");
        self.reject_values_at(|_| false);
        Ok(())
    }

    /// Only one replica accepts the request for a lock. Without it, another client takes the lock
    /// and releases it. After the pause, in which the purge runs, the first client retries.
    async fn overruled_result_is_not_returned(&self, only: NodeNum, pause: Duration) -> Verdict {
        let first = || self.send(Ask::Put("full3".into()), terms(Wish::None, Some("overruled")));
        self.send(Ask::Delete, terms(Wish::Some, None)).await;
        self.reject_values_at(|node| node != only);
        first().await;
        self.reject_values_at(|_| false);
        let take_and_release = async {
            let taken = self.send(Ask::Put("full4".into()), terms(Wish::None, None)).await;
            (taken, self.send(Ask::Delete, terms(Wish::Some, None)).await)
        };
        let (taken, released) = self.without(only, take_and_release).await?;
        let (Told::Wrote(_), Told::Wrote(released)) = (taken, released) else { return Ok(()) };
        sleep(pause).await;
        let Told::Wrote(repeat) = first().await else { return Ok(()) };
        self.world.history.count("full disks: an overruled request was repeated");
        if repeat.version <= released.version {
            return Err(format!("a repeat got a result that was never chosen: {repeat:?}"));
        }
        Ok(())
    }

    /// Only one replica stores a plain write, and a create may fail because of it. Without that
    /// replica, the next create must fail for the same record. `checks::linear` verifies this.
    async fn failed_condition_stays_true(&self, only: NodeNum) -> Verdict {
        let create = |text: &str| self.send(Ask::Put(text.into()), terms(Wish::None, None));
        self.reject_values_at(|node| node != only);
        self.send(Ask::Put("full5".into()), None).await;
        self.reject_values_at(|_| false);
        create("full6").await;
        self.without(only, create("full7")).await?;
        Ok(())
    }

    /// Does the work while this member is down.
    async fn without<T>(&self, node: NodeNum, work: impl Future<Output = T>) -> Result<T, String> {
        let places = self.world.member_places();
        let place = places.iter().find(|place| place.number == node).ok_or("no such member")?;
        self.world.crash(place);
        let result = work.await;
        self.world.start(place).await;
        Ok(result)
    }

    fn reject_values_at(&self, rejects: impl Fn(NodeNum) -> bool) {
        for place in &self.world.places {
            place.disk.set_rejects_values(rejects(place.number));
        }
    }

    async fn send(&self, ask: Ask, terms: Option<Terms>) -> Told {
        let level = if terms.is_some() { Level::Linearizable } else { Level::Quorum };
        let request = Request { key: self.world.keys()[0].clone(), level, ask, terms };
        operation(self.world, CLIENT, self.at, request).await
    }
}

fn terms(wish: Wish, name: Option<&str>) -> Option<Terms> {
    Some(Terms { wish, idempotency: name.map(str::to_owned) })
}
