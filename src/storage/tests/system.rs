//! The wall clock and the randomness of these tests.

use std::cell::Cell;
use std::time::{SystemTime, UNIX_EPOCH};

use a3_ports::{Clock, Entropy};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) struct SystemClock;

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "the store runs on real threads")]
    fn wall_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
    }
}

/// Never repeats a number within a test, and is unaffected by tests that run concurrently.
pub(crate) struct TestEntropy;

impl Entropy for TestEntropy {
    fn u64(&self) -> u64 {
        thread_local!(static NEXT: Cell<u64> = const { Cell::new(0) });
        xxh3_64(&NEXT.replace(NEXT.get() + 1).to_le_bytes())
    }
}
