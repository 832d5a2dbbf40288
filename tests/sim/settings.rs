//! The settings from which a [`World`](crate::world::World) is built.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::Entropy;
use a3_types::NodeNum;

use crate::changes::{initial_rf, spare_count};
use crate::clients::TIMEOUT;
use crate::network::socket::Socket;
use crate::network_profile::NetworkProfile;
use crate::replaced_instance::predecessor;
use crate::runtime::SimRng;
use crate::sites::Sites;
use crate::{clocks, operator};

/// A seed that enables no special scenario, such as a topology change or a rolling upgrade.
const ORDINARY_SEED: u64 = 3;
/// Longer than any run, so that no hint expires.
const HINT_WINDOW: Duration = Duration::from_secs(3600);

/// Most fields are documented in `World`, which takes them over.
pub(crate) struct Settings {
    pub(crate) seed: u64,
    pub(crate) rf: u8,
    pub(crate) founders: u16,
    pub(crate) machines: Vec<MachineSettings>,
    pub(crate) predecessor: Option<NodeNum>,
    pub(crate) linearizable_per_mille: u64,
    pub(crate) expiring_per_mille: u64,
    pub(crate) has_wrong_clocks: bool,
    pub(crate) clock_skew_max: Duration,
    pub(crate) grace: Option<Duration>,
    pub(crate) anti_entropy_interval: Duration,
    pub(crate) hint_window: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) sync_ms: Option<u64>,
    /// Whether rows are stored in SQLite instead of ordered maps.
    pub(crate) sql: bool,
    pub(crate) profile: NetworkProfile,
    pub(crate) random: Arc<SimRng>,
}

pub(crate) struct MachineSettings {
    pub(crate) number: NodeNum,
    pub(crate) socket: Socket,
    pub(crate) clock_offset_ms: i64,
    pub(crate) start_count: u64,
}

impl MachineSettings {
    fn new(number: u16, clock_offset_ms: i64) -> Self {
        let number = NodeNum(number);
        Self { number, socket: Socket::of(number), clock_offset_ms, start_count: 0 }
    }
}

impl Settings {
    /// Draws random settings. Changing the order of the draws changes the run of every seed.
    pub(crate) fn draw(seed: u64) -> Self {
        let random = SimRng::new(seed, 0);
        let rf = initial_rf(seed).unwrap_or(*random.pick(&[1, 2, 2, 3, 3, 3, 5]));
        let founders = random.between(u64::from(rf.max(2)), 5) as u16;
        let linearizable_per_mille = *random.pick(&[0, 1000, 1000, 500, 800, 900]);
        let (rf, founders, linearizable_per_mille) = match large_cluster(seed) {
            Some((rf, founders)) => (rf, founders, 0),
            None => (rf, founders, linearizable_per_mille),
        };

        // Purges use their own random stream so that they do not affect the other runs.
        let purging = SimRng::new(seed, 3);
        let purges = purging.below(4) == 0 || operator::is_enabled(seed);
        let grace = purges.then(|| Duration::from_secs(*purging.pick(&[4, 8, 15])));

        let skew_limit_ms = if grace.is_some() { 500 } else { 4_000 };
        let skew_ms = skew_limit_ms.min(*random.pick(&[0, 50, 500, 4_000]));
        let clock_skew_max = Duration::from_secs(*random.pick(&[300, 300, 300, 2]));
        let has_wrong_clocks = clocks::is_enabled(seed) && spare_count(seed) == 0;
        let skew_ms = if has_wrong_clocks { clocks::NORMAL_SKEW_MS } else { skew_ms };
        let clock_skew_max = if has_wrong_clocks { clocks::SKEW_MAX } else { clock_skew_max };

        let sync_ms = Some(*random.pick(&[1, 4, 40]));
        let sql = random.below(10) == 0;
        let anti_entropy_interval = Duration::from_secs(*random.pick(&[2, 30]));
        let expiring_per_mille = *random.pick(&[0, 0, 200, 600]);

        let clock_offset_ms = || random.between(0, 2 * skew_ms) as i64 - skew_ms as i64;
        let mut machines: Vec<_> = (1..=founders + spare_count(seed))
            .map(|number| MachineSettings::new(number, clock_offset_ms()))
            .collect();
        let profile =
            NetworkProfile::draw(seed, &random, grace.map(|_| &*purging), has_wrong_clocks);

        let may_replace = rf >= 3 && spare_count(seed) == 0 && !has_wrong_clocks;
        let predecessor = if may_replace { predecessor(seed, founders) } else { None };
        machines.extend(predecessor.map(|number| MachineSettings {
            number,
            socket: Socket::second_of(number),
            clock_offset_ms: clock_offset_ms(),
            // The successor shares its node number, so it needs an offset for its random streams.
            start_count: 1_000,
        }));

        // Purges, clock checks and replacements run on schedules that assume a local network.
        let may_be_distant = grace.is_none() && !has_wrong_clocks && predecessor.is_none();
        let profile =
            NetworkProfile { sites: Sites::draw(seed).filter(|_| may_be_distant), ..profile };

        Self {
            seed,
            rf,
            founders,
            machines,
            predecessor,
            linearizable_per_mille,
            expiring_per_mille,
            has_wrong_clocks,
            clock_skew_max,
            grace,
            anti_entropy_interval,
            hint_window: HINT_WINDOW,
            request_timeout: TIMEOUT,
            sync_ms,
            sql,
            profile,
            random,
        }
    }

    /// Returns the settings of a cluster with correct clocks, steady disks and a reliable network.
    pub(crate) fn ordinary(nodes: u16, rf: u8) -> Self {
        Self {
            seed: ORDINARY_SEED,
            rf,
            founders: nodes,
            machines: (1..=nodes).map(|number| MachineSettings::new(number, 0)).collect(),
            predecessor: None,
            linearizable_per_mille: 0,
            expiring_per_mille: 0,
            has_wrong_clocks: false,
            clock_skew_max: Duration::from_secs(300),
            grace: None,
            anti_entropy_interval: Duration::from_secs(30),
            hint_window: HINT_WINDOW,
            request_timeout: TIMEOUT,
            sync_ms: None,
            sql: false,
            profile: NetworkProfile::default(),
            random: SimRng::new(ORDINARY_SEED, 0),
        }
    }
}

/// Returns the copies and members of a run with only plain requests, in which most nodes are outside
/// a key's group. This has its own random stream so that it does not affect the other runs.
fn large_cluster(seed: u64) -> Option<(u8, u16)> {
    let random = SimRng::new(seed, 92);
    let is_enabled = random.below(8) == 0 && !operator::is_enabled(seed);
    is_enabled.then(|| (*random.pick(&[2, 2, 3, 4]), random.between(5, 7) as u16))
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { founders, rf, clock_skew_max, sql, grace, profile, .. } = self;
        let offsets: Vec<_> = self.machines.iter().map(|machine| machine.clock_offset_ms).collect();

        write!(
            f,
            "{} nodes ({founders} founding), rf {rf}, {}/1000 requests linearizable, \
             {}/1000 values expire, clocks off by {offsets:?} ms (limit {clock_skew_max:?}), \
             syncs up to {} ms, sql {sql}, grace period {grace:?}, {profile:?}",
            self.machines.len(),
            self.linearizable_per_mille,
            self.expiring_per_mille,
            self.sync_ms.unwrap_or(1),
        )
    }
}

#[test]
fn ordinary_seed_enables_no_special_scenario() {
    let is_ordinary = |&seed: &u64| {
        let world = crate::World::new(Settings { seed, ..Settings::ordinary(3, 3) }, false);
        !(world.changes_topology()
            || world.has_rolling_upgrade()
            || crate::rollback::is_enabled(&world)
            || crate::tokens::is_enabled(seed))
    };
    assert_eq!((0..100).find(is_ordinary), Some(ORDINARY_SEED));
}
