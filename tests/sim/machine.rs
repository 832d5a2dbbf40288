//! The machine of a simulated node, except its disk and network: a wall clock that may be wrong,
//! seeded randomness, and tasks that die with the node. Also the trace, the log of every event.

use std::fmt::Display;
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
const EPOCH_MS: u64 = 1_700_000_000_000;

/// Every event of a run in order, one line each. It is kept only on request: a seed that fails runs
/// once more with a trace.
pub(crate) struct Trace {
    kept: bool,
    began: Instant,
    lines: Mutex<Vec<String>>,
}

impl Trace {
    pub(crate) fn new(kept: bool) -> Arc<Self> {
        Arc::new(Self { kept, began: Instant::now(), lines: Mutex::default() })
    }

    pub(crate) fn note(&self, what: impl Display) {
        if !self.kept {
            return;
        }
        let at = self.began.elapsed();
        self.lines.lock().push(format!("{:3}.{:03} {what}", at.as_secs(), at.subsec_millis()));
    }

    /// Returns this moment in seconds, as the lines of the trace show it.
    pub(crate) fn seconds(&self, at: Instant) -> f64 {
        (at - self.began).as_secs_f64()
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.lines.lock().clone()
    }
}

/// A wall clock: virtual time, plus the offset and the drift of this machine.
pub(crate) struct SimClock {
    began: Instant,
    error: Mutex<ClockError>,
    /// The least and the greatest error before the last change of the clock.
    extremes_ms: Mutex<(i64, i64)>,
}

struct ClockError {
    off_ms: i64,
    /// Milliseconds gained per second since `since`.
    gains_ms: i64,
    since: Instant,
}

impl ClockError {
    fn now_ms(&self) -> i64 {
        self.off_ms + self.gains_ms * self.since.elapsed().as_millis() as i64 / 1000
    }
}

impl SimClock {
    pub(crate) fn new(off_ms: i64) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            began: now,
            error: Mutex::new(ClockError { off_ms, gains_ms: 0, since: now }),
            extremes_ms: Mutex::new((off_ms, off_ms)),
        })
    }

    /// Returns the least and the greatest error so far.
    pub(crate) fn extremes_ms(&self) -> (i64, i64) {
        let (now_ms, mut extremes) = (self.error.lock().now_ms(), self.extremes_ms.lock());
        *extremes = (extremes.0.min(now_ms), extremes.1.max(now_ms));
        *extremes
    }

    /// Returns what a correct clock shows, in milliseconds since 1970.
    pub(crate) fn right_ms(&self) -> u64 {
        EPOCH_MS + self.began.elapsed().as_millis() as u64
    }

    /// Steps the clock.
    pub(crate) fn step(&self, by_ms: i64) {
        self.extremes_ms();
        self.error.lock().off_ms += by_ms;
        self.extremes_ms();
    }

    /// Corrects the clock, and ends its drift.
    pub(crate) fn set_right(&self) {
        self.extremes_ms();
        *self.error.lock() = ClockError { off_ms: 0, gains_ms: 0, since: Instant::now() };
    }

    /// Sets how many milliseconds the clock gains per second.
    pub(crate) fn drift(&self, gains_ms: i64) {
        self.extremes_ms();
        let mut error = self.error.lock();
        *error = ClockError { off_ms: error.now_ms(), gains_ms, since: Instant::now() };
    }
}

impl Clock for SimClock {
    fn wall_ms(&self) -> u64 {
        self.right_ms().saturating_add_signed(self.error.lock().now_ms())
    }
}

/// A random number generator whose numbers depend on the seed alone.
pub(crate) struct Seeded(Mutex<StdRng>);

impl Seeded {
    /// `stream` separates the generators of one seed.
    pub(crate) fn new(seed: u64, stream: u64) -> Arc<Self> {
        let mixed =
            seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ stream.wrapping_mul(0xd6e8_feb8_6659_fd93);
        Arc::new(Self(Mutex::new(StdRng::seed_from_u64(mixed))))
    }

    pub(crate) fn per_mille(&self, chance: u64) -> bool {
        self.below(1000) < chance
    }

    /// Returns a number from `low` to `high`, both included.
    pub(crate) fn between(&self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    pub(crate) fn pick<'a, T>(&self, of: &'a [T]) -> &'a T {
        &of[self.below(of.len() as u64) as usize]
    }
}

impl Entropy for Seeded {
    fn u64(&self) -> u64 {
        self.0.lock().next_u64()
    }
}

/// Tasks that end together: those of one life of a node, or those of the world.
pub(crate) struct Life {
    me: Weak<Life>,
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
    life: Arc<Life>,
}

impl Future for Suspendable {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.life.suspended.load(Ordering::SeqCst) {
            self.life.waiting.lock().push(context.waker().clone());
            return Poll::Pending;
        }
        self.task.as_mut().poll(context)
    }
}

impl Life {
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
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Whether the process was ever suspended.
    pub(crate) fn was_suspended(&self) -> bool {
        self.was_suspended.load(Ordering::SeqCst)
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.alive.load(Ordering::SeqCst)
    }

    /// Aborts all tasks.
    pub(crate) fn end(&self) {
        self.alive.store(false, Ordering::SeqCst);
        self.tasks.lock().iter().for_each(AbortHandle::abort);
    }
}

impl Spawn for Life {
    #[expect(clippy::disallowed_methods, reason = "this is the port Spawn of simulated nodes")]
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if self.is_alive() {
            let task = Suspendable { task, life: self.me.upgrade().expect("it is alive") };
            let mut tasks = self.tasks.lock();
            // Finished tasks are only forgotten when the list is full, which is rare.
            if tasks.len() == tasks.capacity() {
                tasks.retain(|task| !task.is_finished());
                let alive = tasks.len();
                tasks.reserve(alive + 1);
            }
            tasks.push(tokio::spawn(task).abort_handle());
        }
    }
}
