//! The warnings that the node's drivers have raised. `report::warnings` adds all others.

use std::collections::BTreeSet;

use a3_types::WarningCause;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub struct RaisedWarnings(Mutex<BTreeSet<WarningCause>>);

impl RaisedWarnings {
    pub(crate) fn set(&self, cause: WarningCause, is_raised: bool) {
        let mut causes = self.0.lock();
        if is_raised {
            causes.insert(cause);
        } else {
            causes.remove(&cause);
        }
    }

    pub(crate) fn causes(&self) -> BTreeSet<WarningCause> {
        self.0.lock().clone()
    }
}
