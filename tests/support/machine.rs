//! Fits the tests to the machine that runs them.
//!
//! Most cluster tests wait on timers, so six run at once. However, even idle nodes gossip and probe
//! each other. On a starved machine, six clusters would use all the CPU time for that, and no
//! timeout would be long enough. Such a machine therefore runs fewer clusters, down to one.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// The nodes' REQUEST_TIMEOUT in tests that do not expect a timeout.
pub(crate) const REQUEST_TIMEOUT: &str = "30s";

/// About twice what three idle nodes use in a debug build.
const CORES_PER_CLUSTER: f64 = 0.15;
/// How many recent measurements count. A single lucky one would admit all waiting tests at once.
const MEASUREMENT_COUNT: usize = 9;
const MEASUREMENT_DURATION: Duration = Duration::from_millis(40);
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);

static USAGE: Mutex<Usage> =
    Mutex::new(Usage { running_tests: 0, measurements: VecDeque::new(), measured_at: None });
static TEST_FINISHED: Condvar = Condvar::new();

/// Waits until the machine can run the current test's nodes. Further calls by that test return
/// immediately.
pub(crate) fn reserve_capacity() {
    // Each test has its own thread, so the permit is released when the test finishes.
    thread_local!(static PERMIT: OnceCell<Permit> = const { OnceCell::new() });

    PERMIT.with(|permit| {
        permit.get_or_init(Permit::acquire);
    });
}

struct Permit;

impl Permit {
    fn acquire() -> Self {
        // A real node does this too. In-process clusters exceed the 256 files that macOS allows.
        a3::system::raise_open_file_limit();

        let mut usage = USAGE.lock();
        while !usage.has_capacity() {
            TEST_FINISHED.wait_for(&mut usage, MEASUREMENT_INTERVAL);
        }
        usage.running_tests += 1;
        Self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        USAGE.lock().running_tests -= 1;
        TEST_FINISHED.notify_one();
    }
}

struct Usage {
    running_tests: u32,
    measurements: VecDeque<f64>,
    measured_at: Option<Instant>,
}

impl Usage {
    fn has_capacity(&mut self) -> bool {
        let needed_cores = f64::from(self.running_tests + 1) * CORES_PER_CLUSTER;
        self.running_tests == 0 || needed_cores <= self.available_cores()
    }

    /// Returns the median of the recent measurements.
    fn available_cores(&mut self) -> f64 {
        if self.measured_at.is_none_or(|time| time.elapsed() >= MEASUREMENT_INTERVAL) {
            self.measurements.pop_front();
            self.measurements.resize_with(MEASUREMENT_COUNT, measure_available_cores);
            self.measured_at = Some(Instant::now());
        }

        let mut sorted = Vec::from(self.measurements.clone());
        sorted.sort_by(f64::total_cmp);
        sorted[MEASUREMENT_COUNT / 2]
    }
}

/// Returns the share of a core that a busy thread gets right now.
fn measure_available_cores() -> f64 {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let started_at = Instant::now();
    let cpu_time_before = cpu_time();

    while started_at.elapsed() < MEASUREMENT_DURATION {
        std::hint::spin_loop();
    }
    (cpu_time() - cpu_time_before).div_duration_f64(started_at.elapsed())
}
