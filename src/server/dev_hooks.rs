//! Wraps the clock, network and store of a node that `a3 dev` started, in order to inject faults
//! and record timelines. Other nodes run without these wrappers.

use std::sync::Arc;

use a3_ports::{Clock, PeerHandler, Peers, Spawn};
use a3_storage::SqliteStore;
use a3_timeline::recording::{Recorder, RecordingHandler, RecordingPeers};
use a3_types::NodeNum;

use super::faults::{self, InjectedFaults};
use crate::http::DevPanel;

/// Hooks that let `a3 dev` control and observe a node. By default, there are none.
#[derive(Default)]
pub struct DevHooks {
    pub faults: Option<Arc<InjectedFaults>>,
    pub recorder: Option<Arc<Recorder>>,
    pub panel: Option<Arc<dyn DevPanel>>,
}

impl DevHooks {
    pub(super) fn clock(&self) -> Arc<dyn Clock> {
        faults::faulty_clock(self.faults.as_ref())
    }

    pub(super) fn attach_store(&self, store: &Arc<SqliteStore>) {
        if let Some(faults) = &self.faults {
            faults.set_store(store);
        }
        if let Some(recorder) = &self.recorder {
            store.set_commit_observer(recorder.clone());
        }
    }

    pub(super) fn wrap_peers(
        &self,
        me: NodeNum,
        real: Arc<dyn Peers>,
        spawn: &Arc<dyn Spawn>,
    ) -> Arc<dyn Peers> {
        let inner = faults::faulty_peers(self.faults.as_ref(), real, spawn);
        let Some(recorder) = self.recorder.clone() else { return inner };
        Arc::new(RecordingPeers { me, inner, recorder })
    }

    pub(super) fn wrap_handler(&self, inner: Arc<dyn PeerHandler>) -> Arc<dyn PeerHandler> {
        let Some(recorder) = self.recorder.clone() else { return inner };
        Arc::new(RecordingHandler { inner, recorder })
    }
}

impl Drop for DevHooks {
    fn drop(&mut self) {
        if let Some(recorder) = &self.recorder {
            recorder.close();
        }
    }
}
