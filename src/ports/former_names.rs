//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

use crate::ChangeLog;

#[doc(hidden)]
impl ChangeLog {
    pub async fn grown(&self, beyond: u64) {
        self.wait_for_change_after(beyond).await
    }

    pub fn forget(&self) {
        self.clear()
    }
}
