//! How many keys a batch or an import works on at once.
//!
//! Keys that are in flight together share round trips, disk syncs and database pages. However, a
//! wide window of large values would exhaust memory, and on a slow link, its operations would all
//! time out together. A window therefore starts narrow, and is wide only while light operations
//! succeed in quick succession.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The size of a narrow window, which every batch and import may use.
pub const NARROW_WINDOW_KEYS: usize = 64;
/// The largest value of a light operation.
const LIGHT_VALUE_BYTES_MAX: usize = 16 * 1024;
/// A narrow window's worth of operations must finish within this time. At that rate, a wide window
/// drains in a few seconds.
const STREAK_DURATION_MAX: Duration = Duration::from_millis(200);

/// The capacity that all of a node's windows share for their keys beyond [`NARROW_WINDOW_KEYS`].
pub(crate) struct WindowCapacity(Semaphore);

impl WindowCapacity {
    pub(crate) fn new(keys: usize) -> Self {
        Self(Semaphore::new(keys))
    }

    /// Opens a window that may widen to `keys_max`, or to less if other windows hold the capacity.
    pub(super) fn open(&self, keys_max: usize) -> Window<'_> {
        let extra = keys_max.saturating_sub(NARROW_WINDOW_KEYS).min(self.0.available_permits());
        let extra = u32::try_from(extra).ok().and_then(|extra| self.0.try_acquire_many(extra).ok());
        Window { extra, streak: VecDeque::new() }
    }
}

pub(super) struct Window<'a> {
    extra: Option<SemaphorePermit<'a>>,
    /// When each of the last consecutive light operations succeeded.
    streak: VecDeque<Instant>,
}

/// What a finished operation says about the cost of the next ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Weight {
    Light,
    /// The operation failed, ran Paxos or had a large value.
    Heavy,
}

impl Weight {
    pub(super) fn of_value(bytes: usize) -> Self {
        if bytes <= LIGHT_VALUE_BYTES_MAX { Self::Light } else { Self::Heavy }
    }
}

impl Window<'_> {
    /// Returns how many keys may be in flight now.
    pub(super) fn size(&self) -> usize {
        let is_wide = self.streak.len() == NARROW_WINDOW_KEYS
            && self.streak.front().is_some_and(|first| first.elapsed() <= STREAK_DURATION_MAX);
        let extra = self.extra.as_ref().filter(|_| is_wide);
        NARROW_WINDOW_KEYS + extra.map_or(0, SemaphorePermit::num_permits)
    }

    pub(super) fn on_finished(&mut self, weight: Weight) {
        if weight == Weight::Heavy {
            self.streak.clear();
            return;
        }

        if self.streak.len() == NARROW_WINDOW_KEYS {
            self.streak.pop_front();
        }
        self.streak.push_back(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    fn finish_light(window: &mut Window<'_>, count: usize) {
        for _ in 0..count {
            window.on_finished(Weight::of_value(LIGHT_VALUE_BYTES_MAX));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn window_is_wide_only_during_a_quick_streak_of_light_operations() {
        let capacity = WindowCapacity::new(1024);
        let mut window = capacity.open(1000);
        finish_light(&mut window, NARROW_WINDOW_KEYS - 1);
        assert_eq!(window.size(), NARROW_WINDOW_KEYS);
        finish_light(&mut window, 1);
        assert_eq!(window.size(), 1000);

        window.on_finished(Weight::of_value(LIGHT_VALUE_BYTES_MAX + 1));
        finish_light(&mut window, 1);
        assert_eq!(window.size(), NARROW_WINDOW_KEYS);

        for _ in 0..2 * NARROW_WINDOW_KEYS {
            sleep(Duration::from_millis(5)).await;
            finish_light(&mut window, 1);
            assert_eq!(window.size(), NARROW_WINDOW_KEYS, "the link is too slow");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn windows_share_the_capacity_and_return_it() {
        let capacity = WindowCapacity::new(100);
        let open_wide = || {
            let mut window = capacity.open(NARROW_WINDOW_KEYS + 80);
            finish_light(&mut window, NARROW_WINDOW_KEYS);
            window
        };

        let windows = [open_wide(), open_wide(), open_wide()];
        assert_eq!(windows.each_ref().map(|w| w.size() - NARROW_WINDOW_KEYS), [80, 20, 0]);
        drop(windows);
        assert_eq!(open_wide().size(), NARROW_WINDOW_KEYS + 80);
    }
}
