//! Random seeds for tests that do not use proptest. They are derived from `PROPTEST_RNG_SEED`,
//! which `.cargo/config.toml` sets.

use std::cell::Cell;

use xxhash_rust::xxh3::xxh3_64;

/// Returns the current test's next seed, regardless of which other tests are running.
pub(crate) fn next_seed() -> u64 {
    thread_local!(static SEED_COUNT: Cell<u64> = const { Cell::new(0) });
    let seed = std::env::var("PROPTEST_RNG_SEED").unwrap_or_default();
    let count = SEED_COUNT.replace(SEED_COUNT.get() + 1);
    if count == 0 {
        println!("to reproduce this test's inputs, set PROPTEST_RNG_SEED={seed}");
    }

    // The test runner names each thread after its test.
    let test = std::thread::current();
    xxh3_64(format!("{seed} {} {count}", test.name().unwrap_or_default()).as_bytes())
}
