//! The runtime of a simulated node: a wall clock that may be wrong, seeded randomness, and tasks
//! that die with their process.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use a3_ports::{Clock, Entropy, Spawn};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The wall time at which the simulated world begins, in milliseconds.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;

/// A wall clock: virtual time, plus the offset and the drift of this machine.
pub(crate) struct SimClock {
    started_at: Instant,
    error: Mutex<ClockError>,
    /// The lowest and highest offsets observed so far. Updated whenever the clock is adjusted.
    offset_range_ms: Mutex<(i64, i64)>,
}

struct ClockError {
    offset_ms: i64,
    /// Milliseconds gained per second since `since`.
    drift_ms_per_sec: i64,
    since: Instant,
}

impl ClockError {
    fn now_ms(&self) -> i64 {
        self.offset_ms + self.drift_ms_per_sec * self.since.elapsed().as_millis() as i64 / 1000
    }
}

impl SimClock {
    pub(crate) fn new(offset_ms: i64) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            started_at: now,
            error: Mutex::new(ClockError { offset_ms, drift_ms_per_sec: 0, since: now }),
            offset_range_ms: Mutex::new((offset_ms, offset_ms)),
        })
    }

    /// Updates and returns the lowest and highest offsets that this clock has had.
    pub(crate) fn offset_range_ms(&self) -> (i64, i64) {
        let now_ms = self.error.lock().now_ms();
        let mut extremes = self.offset_range_ms.lock();
        *extremes = (extremes.0.min(now_ms), extremes.1.max(now_ms));
        *extremes
    }

    /// Returns what a correct clock shows, in milliseconds since 1970.
    pub(crate) fn true_time_ms(&self) -> u64 {
        EPOCH_MS + self.started_at.elapsed().as_millis() as u64
    }

    /// Makes the clock jump forward, or backward if `by_ms` is negative.
    pub(crate) fn step(&self, by_ms: i64) {
        self.offset_range_ms();
        self.error.lock().offset_ms += by_ms;
        self.offset_range_ms();
    }

    /// Resets the offset and the drift to zero.
    pub(crate) fn correct(&self) {
        self.offset_range_ms();
        *self.error.lock() =
            ClockError { offset_ms: 0, drift_ms_per_sec: 0, since: Instant::now() };
    }

    /// Sets how many milliseconds the clock gains per second.
    pub(crate) fn drift(&self, drift_ms_per_sec: i64) {
        self.offset_range_ms();
        let mut error = self.error.lock();
        *error = ClockError { offset_ms: error.now_ms(), drift_ms_per_sec, since: Instant::now() };
    }
}

impl Clock for SimClock {
    fn wall_ms(&self) -> u64 {
        self.true_time_ms().saturating_add_signed(self.error.lock().now_ms())
    }
}

/// A random number generator whose numbers depend on the seed alone.
pub(crate) struct SimRng(Mutex<StdRng>);

impl SimRng {
    /// Each `stream` yields an independent sequence for the same seed.
    pub(crate) fn new(seed: u64, stream: u64) -> Arc<Self> {
        let mixed =
            seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ stream.wrapping_mul(0xd6e8_feb8_6659_fd93);
        Arc::new(Self(Mutex::new(StdRng::seed_from_u64(mixed))))
    }

    pub(crate) fn per_mille(&self, rate: u64) -> bool {
        self.below(1000) < rate
    }

    /// Returns a number in `low..=high`.
    pub(crate) fn between(&self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    pub(crate) fn pick<'a, T>(&self, choices: &'a [T]) -> &'a T {
        &choices[self.below(choices.len() as u64) as usize]
    }
}

impl Entropy for SimRng {
    fn u64(&self) -> u64 {
        self.0.lock().next_u64()
    }
}

/// A group of tasks that are suspended and killed together, like the threads of a process.
pub(crate) struct Process {
    me: Weak<Process>,
    alive: AtomicBool,
    tasks: Mutex<Vec<AbortHandle>>,
    suspended: AtomicBool,
    was_suspended: AtomicBool,
    /// Tasks that were woken while the process was suspended.
    waiting: Mutex<Vec<Waker>>,
}

/// A task that pauses while its process is suspended.
struct Suspendable {
    task: BoxFuture<'static, ()>,
    process: Arc<Process>,
}

impl Future for Suspendable {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.process.suspended.load(Ordering::SeqCst) {
            self.process.waiting.lock().push(context.waker().clone());
            return Poll::Pending;
        }
        self.task.as_mut().poll(context)
    }
}

impl Process {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new_cyclic(|me| Self {
            me: me.clone(),
            alive: AtomicBool::new(true),
            tasks: Mutex::default(),
            suspended: AtomicBool::new(false),
            was_suspended: AtomicBool::new(false),
            waiting: Mutex::default(),
        })
    }

    /// Suspends all tasks while time continues, as SIGSTOP does.
    pub(crate) fn suspend(&self) {
        self.suspended.store(true, Ordering::SeqCst);
        self.was_suspended.store(true, Ordering::SeqCst);
    }

    pub(crate) fn resume(&self) {
        self.suspended.store(false, Ordering::SeqCst);
        let waiting = std::mem::take(&mut *self.waiting.lock());
        for waker in waiting {
            waker.wake();
        }
    }

    pub(crate) fn was_suspended(&self) -> bool {
        self.was_suspended.load(Ordering::SeqCst)
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.alive.load(Ordering::SeqCst)
    }

    /// Aborts all tasks.
    pub(crate) fn kill(&self) {
        self.alive.store(false, Ordering::SeqCst);
        for task in self.tasks.lock().iter() {
            task.abort();
        }
    }
}

impl Spawn for Process {
    #[expect(clippy::disallowed_methods, reason = "implements the Spawn port for simulated nodes")]
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if self.is_alive() {
            let task =
                Suspendable { task, process: self.me.upgrade().expect("the process is in an Arc") };
            let mut tasks = self.tasks.lock();

            // Prune finished tasks only when the vector is full, to amortize the cost.
            if tasks.len() == tasks.capacity() {
                tasks.retain(|task| !task.is_finished());
                let alive = tasks.len();
                tasks.reserve(alive + 1);
            }

            tasks.push(tokio::spawn(task).abort_handle());
        }
    }
}
