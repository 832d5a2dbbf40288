//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

#![expect(non_upper_case_globals, reason = "the constants stand in for renamed enum variants")]

use std::sync::Arc;

use a3_ports::{CommitObserver, ValuePool};

use crate::{BatchError, Engine, Mutation, SqliteStore};

#[doc(hidden)]
impl BatchError {
    pub const Full: Self = Self::DiskFull;

    pub const FullInCommit: Self = Self::DiskFullInCommit;
}

#[doc(hidden)]
impl Engine {
    pub fn save_sums(self) -> Result<(), BatchError> {
        self.save_counters()
    }
}

#[doc(hidden)]
impl Mutation {
    pub const DropOldCopies: Self = Self::DropRedundantRegisterValues;
}

#[doc(hidden)]
impl SqliteStore {
    pub fn read_values(&self) -> Arc<ValuePool> {
        self.read_value_pool()
    }

    pub fn observe(&self, observer: Arc<dyn CommitObserver>) {
        self.set_commit_observer(observer)
    }
}
