//! Runs each world on a thread of its own, so that a panic or an endless loop in the code under
//! test becomes a violation like any other.
#![expect(clippy::disallowed_methods, reason = "watches the simulation from outside, in real time")]

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use crate::settings::Settings;
use crate::violation::{Verdict, Violation};
use crate::world::World;

/// The guarantee that code breaks if it never yields. Its thread cannot be stopped, and keeps a
/// core busy until the tests exit.
pub(crate) const TERMINATION: &str = "termination";

pub(crate) struct Run {
    pub(crate) world: Arc<World>,
    pub(crate) verdict: Verdict,
}

/// A run that exceeds either limit is considered hung.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) virtual_time: Duration,
    /// How many real seconds may pass while virtual time stands still.
    pub(crate) stall_secs: u64,
}

/// What a world's thread shares with the thread that waits for it.
#[derive(Default)]
struct Progress {
    world: OnceLock<Arc<World>>,
    first_panic: OnceLock<Violation>,
    /// The runtime holds only this counter, because holding the world would form a reference cycle.
    stalled_secs: Arc<AtomicU64>,
}

thread_local! {
    static PROGRESS: OnceCell<Arc<Progress>> = const { OnceCell::new() };
}

/// Builds a world, and runs `scenario` in it in virtual time.
pub(crate) fn run(
    settings: Settings,
    traced: bool,
    limits: Limits,
    scenario: impl AsyncFnOnce(&Arc<World>) -> Verdict + Send + 'static,
) -> Run {
    static PANIC_HOOK: Once = Once::new();
    PANIC_HOOK.call_once(install_panic_hook);

    let progress = Arc::new(Progress::default());
    let (sender, receiver) = mpsc::channel();
    let shared = progress.clone();
    std::thread::spawn(move || {
        let verdict = virtual_runtime(shared.stalled_secs.clone()).block_on(async {
            let world = shared.world.get_or_init(|| World::new(settings, traced));
            PROGRESS.with(|progress| drop(progress.set(shared.clone())));

            let verdict = timeout(limits.virtual_time, scenario(world)).await;
            world.close();
            verdict.unwrap_or_else(|_| Err(Violation::new("liveness", "the run never finished")))
        });
        drop(sender.send(verdict));
    });

    // A panic takes precedence, because any other violation is probably a consequence of it.
    let verdict = wait_for_verdict(&receiver, &progress, limits);
    let verdict = progress.first_panic.get().cloned().map_or(verdict, Err);
    Run { world: progress.world.get().expect("the world was built").clone(), verdict }
}

fn virtual_runtime(stalled_secs: Arc<AtomicU64>) -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        // Virtual time advances whenever the runtime is idle.
        .on_thread_park(move || stalled_secs.store(0, Ordering::Relaxed))
        .build()
        .unwrap()
}

fn wait_for_verdict(receiver: &Receiver<Verdict>, progress: &Progress, limits: Limits) -> Verdict {
    while progress.stalled_secs.fetch_add(1, Ordering::Relaxed) < limits.stall_secs {
        match receiver.recv_timeout(Duration::from_secs(1)) {
            Ok(verdict) => return verdict,
            Err(RecvTimeoutError::Disconnected) => return Err("the run panicked".into()),
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
    Err(Violation::new(TERMINATION, "the code hangs in an endless loop or a deadlock")
        .interrupting_run())
}

/// Tokio catches the panic of a task, so without this hook, it would look like a node's crash.
fn install_panic_hook() {
    let default_hook = std::panic::take_hook();
    let backtrace = Once::new();
    std::panic::set_hook(Box::new(move |panic| {
        let Some(progress) = PROGRESS.with(|progress| progress.get().cloned()) else {
            return default_hook(panic);
        };

        let explanation = format!("the code {panic}").replace('\n', " ");
        let violation = Violation::from(explanation).happening_now().interrupting_run();
        progress.first_panic.get_or_init(|| violation);

        // Shrinking repeats a panic many times, and one backtrace is enough.
        backtrace.call_once(|| default_hook(panic));
    }));
}

/// Tries the seeds on two threads, and returns the lowest one for which `attempt` finds something.
pub(crate) fn find_first<T: Send>(
    seeds: Range<u64>,
    attempt: impl Fn(u64) -> Option<T> + Sync,
) -> Option<(u64, T)> {
    let remaining = Mutex::new(seeds);
    let found = Mutex::new(BTreeMap::new());

    // Seeds start in order, so after a find, every lower seed has at least been started.
    let work = || {
        while found.lock().is_empty() {
            let Some(seed) = remaining.lock().next() else { return };
            if let Some(finding) = attempt(seed) {
                found.lock().insert(seed, finding);
            }
        }
    };
    std::thread::scope(|threads| {
        threads.spawn(work);
        work();
    });

    found.into_inner().pop_first()
}

/// Returns the range in `SIM_SEEDS`, or `default` if the variable is not set.
pub(crate) fn seeds_or(default: Range<u64>) -> Range<u64> {
    let Ok(wanted) = std::env::var("SIM_SEEDS") else { return default };
    let parsed = wanted.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..b.parse().ok()?));
    parsed.filter(|seeds| !seeds.is_empty()).unwrap_or_else(|| {
        panic!("invalid SIM_SEEDS={wanted}; expected a range such as 0..200, or 5..6 for seed 5")
    })
}

#[cfg(test)]
mod tests {
    use a3_ports::Spawn;

    use super::*;

    fn failure_of(
        stall_secs: u64,
        scenario: impl AsyncFnOnce(&Arc<World>) -> Verdict + Send + 'static,
    ) -> String {
        let limits = Limits { virtual_time: Duration::from_secs(60), stall_secs };
        run(Settings::ordinary(3, 3), false, limits, scenario).verdict.unwrap_err().summary()
    }

    #[test]
    fn panic_in_a_background_task_fails_the_run() {
        let failure = failure_of(120, async |world| {
            world.harness.spawn(Box::pin(async { panic!("out of ballots") }));
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(())
        });

        assert!(failure.contains("runner.rs"), "{failure}");
        assert!(failure.ends_with("out of ballots"), "{failure}");
    }

    #[test]
    fn endless_wait_fails_the_run() {
        let failure = failure_of(120, async |_| std::future::pending().await);
        assert!(failure.starts_with("liveness"), "{failure}");
    }

    #[test]
    fn blocked_thread_fails_the_run() {
        let (_sender, never) = mpsc::channel();
        let failure = failure_of(5, async move |_| never.recv().unwrap_or(Ok(())));
        assert!(failure.starts_with(TERMINATION), "{failure}");
    }
}
