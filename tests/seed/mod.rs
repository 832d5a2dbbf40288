//! The drawn inputs of tests that do not use proptest. They follow its seed, `PROPTEST_RNG_SEED`,
//! which `.cargo/config.toml` sets.

use std::cell::Cell;

use xxhash_rust::xxh3::xxh3_64;

/// Returns the next seed of this test. It does not depend on the other tests that run.
pub(crate) fn next_seed() -> u64 {
    thread_local!(static DRAWN: Cell<u64> = const { Cell::new(0) });
    let seed = std::env::var("PROPTEST_RNG_SEED").unwrap_or_default();
    // Each test has a thread with its name.
    let (test, count) = (std::thread::current(), DRAWN.replace(DRAWN.get() + 1));
    if count == 0 {
        println!("PROPTEST_RNG_SEED={seed} draws the inputs of this test");
    }
    xxh3_64(format!("{seed} {} {count}", test.name().unwrap_or_default()).as_bytes())
}
