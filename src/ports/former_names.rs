//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

use std::sync::Arc;

use a3_types::{ChangesPage, Key, LogPosition, ReplicaReply};

use crate::{ChangeLog, LeafContents, ValuePool};

#[doc(hidden)]
impl ChangeLog {
    pub async fn grown(&self, beyond: u64) {
        self.wait_for_change_after(beyond).await
    }

    pub fn forget(&self) {
        self.clear()
    }

    pub fn all(&self, from: LogPosition) -> ChangesPage {
        self.unfiltered_page(from)
    }

    pub fn limit_to(&self, bytes: usize) {
        self.set_memory_limit(bytes)
    }
}

#[doc(hidden)]
impl LeafContents {
    pub fn suspects(&self) -> impl Iterator<Item = Key> {
        self.damaged_keys()
    }
}

#[doc(hidden)]
impl ValuePool {
    pub fn hold(self: &Arc<Self>, reply: ReplicaReply) -> ReplicaReply {
        self.reserve_for_reply(reply)
    }
}
