//! Nodes report what they observe to `a3 dev`, which keeps it in bounded memory.
//!
//! All nodes of `a3 dev` run on one machine. Its monotonic clock therefore orders their
//! observations causally, whatever their wall clocks say.

mod collector;
pub(crate) mod frame;
pub(crate) mod history;
mod memory;
mod network;
mod recorder;

use rustix::time::{ClockId, clock_gettime};

pub use crate::observation::{
    ClientRequest, ClientResponse, Excerpt, Moment, Precondition, RequestAction,
};
pub use collector::Collector;
pub use history::{ActiveFault, RecentKey};
pub use memory::MemoryRecording;
pub use network::{RecordingHandler, RecordingPeers};
pub use recorder::Recorder;

fn now() -> Moment {
    // Both clocks keep counting while the machine sleeps, so their offset from Unix time is fixed.
    #[cfg(target_os = "linux")]
    let time = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

#[expect(clippy::disallowed_methods, reason = "the recording is not part of the simulation")]
fn spawn(work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name("a3-timeline".into()).spawn(work).map(drop)
}
