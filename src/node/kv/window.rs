//! How many keys a batch or an import works on at once.
//!
//! Keys that are in flight together share round trips, disk syncs and database pages. However, a
//! wide window of large values would exhaust memory, and on a slow link, its operations would all
//! time out together. A window therefore starts narrow, and is wide only for light operations, and
//! only while they succeed quickly enough.
//!
//! A wide window that has filled up starts no more operations until half of them have finished.
//! Otherwise, its keys would trickle to the replicas in ever smaller groups (see `wave`).

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The size of a narrow window, which every batch and import may use.
pub const NARROW_WINDOW_KEYS: usize = 64;
/// The largest value of a light operation.
const LIGHT_VALUE_BYTES_MAX: usize = 16 * 1024;
/// How long a quick operation may take. This allows for a round trip around the world.
const QUICK_DURATION_MAX: Duration = Duration::from_millis(400);

/// The capacity that all of a node's windows share for their keys beyond [`NARROW_WINDOW_KEYS`].
pub(crate) struct WindowCapacity(Semaphore);

impl WindowCapacity {
    pub(crate) fn new(keys: usize) -> Self {
        Self(Semaphore::new(keys))
    }

    /// Opens a window that may widen to `keys_max`. Its operations may share a deadline.
    pub(super) fn open(&self, keys_max: usize, deadline: Option<Instant>) -> Window<'_> {
        Window {
            capacity: &self.0,
            keys_max,
            deadline,
            narrow_keys: 0,
            extra_keys: 0,
            refill_at: None,
            streak: 0,
            last_duration: Duration::ZERO,
        }
    }
}

pub(super) struct Window<'a> {
    capacity: &'a Semaphore,
    keys_max: usize,
    deadline: Option<Instant>,
    /// The keys in flight that fit into the narrow window.
    narrow_keys: usize,
    /// The keys in flight that use the shared capacity.
    extra_keys: usize,
    /// While set, no operation starts until at most this many keys are in flight.
    refill_at: Option<usize>,
    /// How many operations in a row have been light and quick.
    streak: usize,
    /// How long the last operation took.
    last_duration: Duration,
}

/// An operation's place in a window.
pub(super) struct Ticket<'a> {
    started_at: Instant,
    extra_permit: Option<SemaphorePermit<'a>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Weight {
    Light,
    /// The operation has a large value, runs Paxos or has failed.
    Heavy,
}

impl Weight {
    pub(super) fn of_value(bytes: usize) -> Self {
        if bytes <= LIGHT_VALUE_BYTES_MAX { Self::Light } else { Self::Heavy }
    }
}

impl<'a> Window<'a> {
    /// Returns a ticket if an operation may start now. It always may if nothing is in flight.
    pub(super) fn try_start(&mut self, expected: Weight) -> Option<Ticket<'a>> {
        let keys_in_flight = self.narrow_keys + self.extra_keys;
        if self.refill_at.is_some_and(|keys| keys_in_flight > keys) {
            return None;
        }

        let ticket = self.take_place(expected);
        let is_full_and_wide = ticket.is_none() && keys_in_flight > NARROW_WINDOW_KEYS;
        self.refill_at = is_full_and_wide.then(|| NARROW_WINDOW_KEYS.max(keys_in_flight / 2));
        ticket
    }

    fn take_place(&mut self, expected: Weight) -> Option<Ticket<'a>> {
        if self.narrow_keys < NARROW_WINDOW_KEYS {
            self.narrow_keys += 1;
            return Some(Ticket { started_at: Instant::now(), extra_permit: None });
        }

        let is_wide = self.streak >= NARROW_WINDOW_KEYS && expected == Weight::Light;
        let width = self.narrow_keys + self.extra_keys + 1;
        if !is_wide || width > self.keys_max || !self.drains_in_time(width) {
            return None;
        }
        let permit = self.capacity.try_acquire().ok()?;
        self.extra_keys += 1;
        Some(Ticket { started_at: Instant::now(), extra_permit: Some(permit) })
    }

    /// Whether this many operations meet the deadline, even if they have to share the bandwidth that
    /// a narrow window already uses up.
    fn drains_in_time(&self, width: usize) -> bool {
        let waves = width.div_ceil(NARROW_WINDOW_KEYS) as u32;
        self.deadline.is_none_or(|deadline| Instant::now() + self.last_duration * waves <= deadline)
    }

    pub(super) fn finish(&mut self, ticket: Ticket<'a>, actual: Weight) {
        match ticket.extra_permit {
            Some(_) => self.extra_keys -= 1,
            None => self.narrow_keys -= 1,
        }

        self.last_duration = ticket.started_at.elapsed();
        let was_quick = self.last_duration <= QUICK_DURATION_MAX;
        self.streak = if was_quick && actual == Weight::Light { self.streak + 1 } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use tokio::time::sleep;

    use super::*;

    fn fill<'a>(window: &mut Window<'a>, weight: Weight) -> Vec<Ticket<'a>> {
        std::iter::from_fn(|| window.try_start(weight)).collect()
    }

    /// Runs as many operations as fit, which all finish together. Returns their number.
    async fn wave(window: &mut Window<'_>, duration_ms: u64, actual: Weight) -> usize {
        let tickets = fill(window, Weight::Light);
        let count = tickets.len();
        sleep(Duration::from_millis(duration_ms)).await;
        for ticket in tickets {
            window.finish(ticket, actual);
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn window_is_wide_only_after_light_and_quick_operations() {
        let capacity = WindowCapacity::new(1024);
        let window = &mut capacity.open(1000, None);

        assert_eq!(wave(window, 3000, Weight::Light).await, NARROW_WINDOW_KEYS);
        assert_eq!(wave(window, 230, Weight::Light).await, NARROW_WINDOW_KEYS);
        assert_eq!(wave(window, 1, Weight::Heavy).await, 1000);
        assert_eq!(wave(window, 1, Weight::Light).await, NARROW_WINDOW_KEYS);
        assert_eq!(fill(window, Weight::Heavy).len(), NARROW_WINDOW_KEYS);
    }

    #[tokio::test(start_paused = true)]
    async fn narrow_window_refills_key_by_key_and_wide_one_by_halves() {
        let capacity = WindowCapacity::new(1024);
        let window = &mut capacity.open(200, None);
        let mut in_flight = VecDeque::from(fill(window, Weight::Light));

        let mut refills = Vec::new();
        for _ in 0..NARROW_WINDOW_KEYS + 200 {
            window.finish(in_flight.pop_front().unwrap(), Weight::Light);
            let tickets = fill(window, Weight::Light);
            refills.push(tickets.len());
            in_flight.extend(tickets);
        }

        refills.retain(|keys| *keys > 0);
        let (narrow, wide) = refills.split_at(NARROW_WINDOW_KEYS - 1);
        assert_eq!(narrow, [1; NARROW_WINDOW_KEYS - 1]);
        assert_eq!(wide, [137, 100, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn window_is_no_wider_than_a_narrow_link_can_drain_by_the_deadline() {
        let capacity = WindowCapacity::new(1024);
        let window = &mut capacity.open(1000, Some(Instant::now() + Duration::from_millis(1300)));

        assert_eq!(wave(window, 300, Weight::Light).await, NARROW_WINDOW_KEYS);
        assert_eq!(fill(window, Weight::Light).len(), 3 * NARROW_WINDOW_KEYS);
    }

    #[tokio::test(start_paused = true)]
    async fn windows_share_the_capacity_while_they_use_it() {
        let capacity = WindowCapacity::new(100);
        let mut first = capacity.open(NARROW_WINDOW_KEYS + 80, None);
        let mut second = capacity.open(1000, None);
        wave(&mut first, 1, Weight::Light).await;
        wave(&mut second, 1, Weight::Light).await;

        let tickets = fill(&mut first, Weight::Light);
        assert_eq!(wave(&mut second, 1, Weight::Light).await, NARROW_WINDOW_KEYS + 20);
        drop(tickets);
        assert_eq!(wave(&mut second, 1, Weight::Light).await, NARROW_WINDOW_KEYS + 100);
    }
}
