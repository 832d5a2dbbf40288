//! Tests the clock across restarts, idle periods and wrong wall clocks.

use a3_ports::testing::ModelStore;
use a3_ports::{NodeStateStore, Store, StoreError};
use tokio::task::JoinHandle;

use super::issuing::{CHECK_INTERVAL, WALL_RESERVATION_MARGIN_MS};
use super::*;
use crate::testing::fakes::{FakeClock, FakeStore, topology};

const NOW_MS: u64 = 1_700_000_000_000;
const HOUR_MS: u64 = 3_600_000;
const SKEW_MAX: Duration = Duration::from_secs(300);

struct World {
    wall: Arc<FakeClock>,
    store: Arc<ModelStore<FakeStore>>,
    routing: Arc<Routing>,
}

impl World {
    /// A cluster of one node.
    fn new() -> Self {
        Self::of(1)
    }

    fn of_three() -> Self {
        Self::of(3)
    }

    fn of(members: u16) -> Self {
        let routing = Arc::<Routing>::default();
        routing.install(topology(1, members, 1));
        Self { wall: FakeClock::at(NOW_MS), store: FakeStore::new(), routing }
    }

    /// Starts a clock from the reservation on disk, along with its reservation task.
    async fn start(&self) -> (Arc<NodeClock>, JoinHandle<()>) {
        let reserved = self.store.clock_reservation().await.unwrap();
        let clock = NodeClock::with_routing(
            Arc::clone(&self.routing),
            Arc::clone(&self.wall) as _,
            SKEW_MAX,
            reserved,
        );
        let driver =
            Arc::clone(&clock).maintain_reservation(Arc::clone(&self.store) as Arc<dyn Store>);
        #[expect(clippy::disallowed_methods, reason = "the test aborts the task itself")]
        let driver = tokio::spawn(driver);
        (clock, driver)
    }
}

#[tokio::test(start_paused = true)]
async fn timestamps_increase_across_crashes_and_clock_changes() {
    let world = World::new();
    let mut last = Hlc::ZERO;
    for run in 0..6 {
        let (clock, driver) = world.start().await;
        assert_eq!(clock.issue(Hlc::ZERO), None, "nothing is reserved yet");
        for _ in 0..50 {
            let timestamp = clock.issue_reserved(Hlc::ZERO).await.unwrap();
            assert!(timestamp > last, "run {run}: {timestamp:?} after {last:?}");
            assert!(
                timestamp <= world.store.clock_reservation().await.unwrap(),
                "on disk before use"
            );
            last = timestamp;
            sleep(Duration::from_millis(300)).await;
            world.wall.advance(300);
        }

        driver.abort();
        world.wall.set(if run % 2 == 0 { NOW_MS - 60_000 } else { NOW_MS + 60_000 });
    }
}

#[tokio::test(start_paused = true)]
async fn active_clock_stays_reserved_and_idle_clock_writes_nothing() {
    let world = World::new();
    let (clock, _driver) = world.start().await;
    assert!(clock.issue_reserved(Hlc::ZERO).await.is_some());

    let writes = world.store.writes();
    for _ in 0..300 {
        sleep(Duration::from_millis(100)).await;
        world.wall.advance(100);
        assert!(clock.issue(Hlc::ZERO).is_some());
    }
    let active_writes = world.store.writes() - writes;
    assert!((20..=40).contains(&active_writes), "{active_writes} in 30 s");

    let writes_in_idle_minute = async || {
        let writes = world.store.writes();
        for _ in 0..60 {
            sleep(Duration::from_secs(1)).await;
            world.wall.advance(1_000);
        }
        world.store.writes() - writes
    };
    assert!(writes_in_idle_minute().await <= 11, "the clock stays active for ten more seconds");
    assert_eq!(writes_in_idle_minute().await, 0);
}

#[tokio::test(start_paused = true)]
async fn observed_timestamps_are_followed_up_to_the_skew_limit() {
    let world = World::new();
    let (clock, _driver) = world.start().await;
    clock.issue_reserved(Hlc::ZERO).await.unwrap();

    let ahead = Hlc::from_ms(NOW_MS + 299_000);
    clock.observe(ahead);
    assert_eq!(clock.issue(Hlc::ZERO), None, "beyond the reservation");
    assert!(clock.issue_reserved(Hlc::ZERO).await.unwrap() > ahead);

    let absurd = Hlc::from_ms(NOW_MS + 299_000 + 301_000);
    clock.observe(absurd);
    assert!(clock.now() < Hlc::from_ms(NOW_MS + 300_000));
    assert_eq!(clock.issue_reserved(absurd).await, None);
    assert_eq!(clock.excessive_wall_skew_ms(), None);
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_get_timestamps_in_order_of_arrival() {
    let world = World::new();
    let (clock, _driver) = world.start().await;
    let waiting = (0..40).map(|_| clock.issue_reserved(Hlc::ZERO));
    let mut served: futures_util::stream::FuturesUnordered<_> = waiting.collect();

    let mut last = Hlc::ZERO;
    while let Some(timestamp) = futures_util::StreamExt::next(&mut served).await {
        assert!(timestamp > Some(last), "{timestamp:?} after {last:?}");
        last = timestamp.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn failed_reservation_ends_the_wait_and_is_retried() {
    let world = World::new();
    let (clock, _driver) = world.start().await;

    world.store.fail_with(Some(StoreError::DiskFull));
    for _ in 0..2 {
        let result =
            tokio::time::timeout(Duration::from_secs(5), clock.issue_reserved(Hlc::ZERO)).await;
        assert_eq!(result, Ok(None));
    }

    world.store.fail_with(None);
    assert!(clock.issue_reserved(Hlc::ZERO).await.is_some());
}

fn exactly(wall_ms: u64) -> MedianTime {
    MedianTime { earlier: Hlc::from_ms(wall_ms), later: Hlc::from_ms(wall_ms) }
}

/// Feeds the clock correct samples from the other two members.
fn sample_peers(clock: &NodeClock) {
    clock.observe_wall(NodeNum(2), NOW_MS, Duration::ZERO);
    clock.observe_wall(NodeNum(3), NOW_MS + 20, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn wall_clock_far_ahead_issues_no_timestamp_until_corrected() {
    let world = World::of_three();
    world.wall.set(NOW_MS + HOUR_MS);
    let (clock, _driver) = world.start().await;
    assert!(!clock.has_peer_sample());

    sample_peers(&clock);
    assert!(clock.has_peer_sample());
    assert_eq!(clock.excessive_wall_skew_ms(), Some(HOUR_MS as i64 - 20));
    assert_eq!(clock.issue_reserved(Hlc::ZERO).await, None);
    assert_eq!(clock.median_time(), exactly(NOW_MS + 20), "values expire by the other clocks");

    world.wall.set(NOW_MS);
    assert_eq!(clock.excessive_wall_skew_ms(), None);
    let timestamp = clock.issue_reserved(Hlc::ZERO).await.unwrap();
    assert!(timestamp.ms() < NOW_MS + 1_000);
}

#[tokio::test(start_paused = true)]
async fn node_keeps_writing_after_its_clock_is_set_back_an_hour() {
    let world = World::new();
    world.wall.set(NOW_MS + HOUR_MS);
    let (clock, driver) = world.start().await;
    let ahead = clock.issue_reserved(Hlc::ZERO).await.unwrap();

    world.wall.set(NOW_MS);
    let last = clock.issue_reserved(Hlc::ZERO).await.unwrap();
    assert_eq!(clock.excessive_wall_skew_ms(), None);
    assert!(last > ahead);
    assert_eq!(clock.median_time(), exactly(NOW_MS), "its values expire in time");

    driver.abort();
    let (clock, _driver) = world.start().await;
    assert!(clock.issue_reserved(Hlc::ZERO).await.unwrap() > last);
    assert_eq!(clock.excessive_wall_skew_ms(), None);
}

#[tokio::test(start_paused = true)]
async fn clock_follows_peers_far_ahead_if_their_wall_time_is_right() {
    let world = World::of_three();
    let (clock, _driver) = world.start().await;
    sample_peers(&clock);
    let ahead = Hlc::from_ms(NOW_MS + 10 * 365 * 24 * HOUR_MS);

    clock.follow_peer_clock(ahead, NOW_MS + HOUR_MS);
    clock.follow_peer_clock(Hlc(u64::MAX), NOW_MS);
    assert_eq!(
        clock.now(),
        Hlc::from_ms(NOW_MS),
        "the peer's wall clock is wrong, or its timestamp is absurd"
    );

    clock.follow_peer_clock(ahead, NOW_MS);
    assert_eq!(clock.read().latest, ahead);
    assert!(clock.issue_reserved(ahead).await.is_some_and(|timestamp| timestamp > ahead));
}

#[tokio::test(start_paused = true)]
async fn resumed_node_compares_clocks_before_it_issues_timestamps() {
    let world = World::of_three();
    let (clock, _driver) = world.start().await;
    clock.issue_reserved(Hlc::ZERO).await.unwrap();
    sample_peers(&clock);
    sleep(CHECK_INTERVAL * 2).await;

    // The wall clock jumps while the process is suspended.
    tokio::time::advance(Duration::from_secs(600)).await;
    world.wall.set(NOW_MS + HOUR_MS);
    let timestamp = clock.issue_reserved(Hlc::ZERO);
    tokio::pin!(timestamp);
    assert!(tokio::time::timeout(PEER_CLOCK_TIMEOUT / 2, &mut timestamp).await.is_err());

    sample_peers(&clock);
    assert_eq!(timestamp.await, None, "the node's clock is wrong");
}

#[tokio::test(start_paused = true)]
async fn followed_timestamp_is_still_accepted_after_a_crash() {
    let world = World::new();
    let (clock, driver) = world.start().await;
    let ahead = Hlc::from_ms(NOW_MS + HOUR_MS);
    clock.follow_peer_clock(ahead, NOW_MS);
    sleep(CHECK_INTERVAL * 2).await;

    driver.abort();
    let (clock, _driver) = world.start().await;
    assert!(clock.issue_reserved(ahead).await.is_some_and(|timestamp| timestamp > ahead));
}

#[tokio::test(start_paused = true)]
async fn observing_timestamps_rarely_writes_the_reservation() {
    let world = World::new();
    let (clock, _driver) = world.start().await;
    for _ in 0..600 {
        sleep(Duration::from_secs(1)).await;
        world.wall.advance(1_000);
        clock.observe(Hlc::from_ms(world.wall.wall_ms()));
    }
    assert!((2..=5).contains(&world.store.writes()), "{} in 10 min", world.store.writes());
}

#[tokio::test(start_paused = true)]
async fn clock_is_wrong_only_if_most_known_clocks_disagree() {
    let world = World::of_three();
    let (clock, _driver) = world.start().await;

    clock.observe_wall(NodeNum(2), NOW_MS + HOUR_MS, Duration::ZERO);
    assert!(clock.excessive_wall_skew_ms().is_some());
    assert!(!clock.is_wall_clock_wrong(), "with two clocks, either may be wrong");

    clock.observe_wall(NodeNum(3), NOW_MS + HOUR_MS, Duration::ZERO);
    assert!(clock.excessive_wall_skew_ms().is_some());
    assert!(clock.is_wall_clock_wrong());
}

#[tokio::test(start_paused = true)]
async fn quick_restarts_do_not_push_the_clock_far_ahead() {
    let world = World::new();
    for _ in 0..30 {
        let (clock, driver) = world.start().await;
        clock.issue_reserved(Hlc::ZERO).await.unwrap();
        driver.abort();
    }
    assert!(world.store.clock_reservation().await.unwrap().ms() <= NOW_MS + 2_000 + 30 * 1_001);
}

#[tokio::test(start_paused = true)]
async fn closed_clock_releases_its_reservation_and_issues_nothing() {
    let world = World::new();
    let mut last = Hlc::ZERO;
    for _ in 0..20 {
        let (clock, driver) = world.start().await;
        for _ in 0..10 {
            let timestamp = clock.issue_reserved(Hlc::ZERO).await.unwrap();
            assert!(timestamp > last);
            last = timestamp;
        }

        let final_timestamp = clock.close();
        assert_eq!((final_timestamp, clock.issue(Hlc::ZERO)), (last, None));
        assert_eq!(clock.issue_reserved(Hlc::ZERO).await, None);
        driver.abort();
        world.store.shrink_clock_reservation(final_timestamp).await.unwrap();
    }
    assert_eq!(last.ms(), NOW_MS, "the clock did not run ahead");
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_wall_clock_gets_into_no_header_ballot_or_reservation() {
    let world = World::of_three();
    world.wall.set(NOW_MS + HOUR_MS);
    let (clock, _driver) = world.start().await;
    assert_eq!(clock.check_wall_clock(), WallClock::Unconfirmed);

    clock.observe(Hlc::from_ms(NOW_MS));
    let ballot = clock.issue_confirmed(Hlc::ZERO).await.unwrap();
    sleep(CHECK_INTERVAL * 2).await;
    let reserved = world.store.clock_reservation().await.unwrap();
    assert_eq!(
        [ballot, clock.now(), reserved].map(Hlc::ms),
        [NOW_MS, NOW_MS, NOW_MS + WALL_RESERVATION_MARGIN_MS]
    );

    clock.observe_wall(NodeNum(2), NOW_MS + HOUR_MS, Duration::ZERO);
    assert_eq!(
        (clock.check_wall_clock(), clock.now().ms()),
        (WallClock::Confirmed, NOW_MS + HOUR_MS)
    );
}

#[tokio::test(start_paused = true)]
async fn timestamps_far_ahead_are_reserved_however_little_they_rise() {
    let world = World::new();
    let (clock, _driver) = world.start().await;
    for ahead in [HOUR_MS, HOUR_MS + 2_000].map(|ms| Hlc::from_ms(NOW_MS + ms)) {
        clock.follow_peer_clock(ahead, NOW_MS);
        sleep(CHECK_INTERVAL * 2).await;
        assert!(world.store.clock_reservation().await.unwrap() >= ahead);
    }
}

#[tokio::test(start_paused = true)]
async fn date_translates_to_the_last_timestamp_of_its_second() {
    let world = World::new();
    let (clock, _driver) = world.start().await;
    clock.follow_peer_clock(Hlc::from_ms(NOW_MS + HOUR_MS), NOW_MS);

    let mut issued = Vec::new();
    for _ in 0..4 {
        issued.push(clock.issue_reserved(Hlc::ZERO).await.unwrap());
        world.wall.advance(500);
    }

    let second = NOW_MS / 1000;
    assert_eq!(
        [second - 1, second, second + 1, second + 60].map(|second| clock.timestamp_at(second)),
        [Hlc::ZERO, issued[1], issued[3], issued[3]]
    );
}

#[tokio::test(start_paused = true)]
async fn present_is_ahead_of_neither_the_wall_clock_nor_the_median_clock() {
    let world = World::of_three();
    let (clock, _driver) = world.start().await;
    sample_peers(&clock);
    for (wall_ms, present_ms) in
        [(NOW_MS + 90_000, NOW_MS + 20), (NOW_MS - 90_000, NOW_MS - 90_000)]
    {
        world.wall.set(wall_ms);
        assert_eq!(clock.conservative_now_ms(), present_ms);
    }
}
