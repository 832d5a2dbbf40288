//! Fake ports for testing drivers.

mod peers;
mod store;
mod wiring;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) use peers::FakePeers;
pub(crate) use store::{Disk, FakeStore, new_disk};
pub(crate) use wiring::{CallResult, Wiring};

use a3_ports::Clock;

use crate::shared::event_log::EventLog;
pub(crate) use a3_protocol::topology::testing::{CLUSTER, topology};
use a3_types::Key;

/// A wall clock that stands still until the test sets it.
#[derive(Debug)]
pub(crate) struct FakeClock(AtomicU64);

impl FakeClock {
    pub(crate) fn at(wall_ms: u64) -> Arc<Self> {
        Arc::new(Self(AtomicU64::new(wall_ms)))
    }

    pub(crate) fn set(&self, wall_ms: u64) {
        self.0.store(wall_ms, Ordering::SeqCst);
    }

    pub(crate) fn advance(&self, by_ms: u64) {
        self.0.fetch_add(by_ms, Ordering::SeqCst);
    }
}

impl Clock for FakeClock {
    fn wall_ms(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// Returns an event log with a clock at 0.
pub(crate) fn events() -> Arc<EventLog> {
    EventLog::new(FakeClock::at(0))
}

pub(crate) fn key(name: &str) -> Key {
    Key::new(name.to_owned()).unwrap()
}
