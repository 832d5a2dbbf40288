//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

use a3_types::{ChangesPage, LogPosition};

use crate::ChangeLog;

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
}
