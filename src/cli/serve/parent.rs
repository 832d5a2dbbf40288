//! The pipe on stdin, which the parent process keeps open. `a3 dev` also writes the state of its
//! cluster there, as one line of JSON each time, and receives the timeline's events on stdout.

use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_timeline::recording::Recorder;
use a3_types::NodeNum;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::unix::pipe;

use crate::cli::CliError;
use crate::cli::dev_control::request::ControlRequest;
use crate::cli::dev_control::socket::{REPLY_BYTES_MAX, ask_for};
use crate::cli::dev_control::state::DevState;
use crate::http::{DevPanel, DevPanelError};
use crate::server::{DevHooks, InjectedFaults};

pub(super) struct ParentPipe {
    lines: BufReader<pipe::Receiver>,
    /// `None` unless the parent is `a3 dev`.
    dev: Option<Arc<DevParent>>,
}

impl ParentPipe {
    /// `dev_dir` is the directory of the cluster, if the parent is `a3 dev`.
    pub(super) fn open(dev_dir: Option<PathBuf>, me: NodeNum) -> io::Result<Self> {
        let stdin = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
        let dev = dev_dir.map(|dir| {
            let faults = Arc::new(InjectedFaults::new(me));
            // An older `a3 dev` provides no socket.
            let stdout = io::stdout().as_fd().try_clone_to_owned();
            let recorder = stdout.and_then(|socket| Recorder::start(socket.into())).ok();
            Arc::new(DevParent {
                recorder,
                dir,
                me,
                faults,
                has_drop: AtomicBool::new(false),
                state: Mutex::default(),
            })
        });
        Ok(Self { lines: BufReader::new(stdin), dev })
    }

    /// Returns what a node of `a3 dev` needs. Waits for the first state, so that a node that starts
    /// behind a cut sends nothing across it.
    pub(super) async fn dev_hooks(&mut self) -> io::Result<Option<DevHooks>> {
        let Some(dev) = self.dev.clone() else { return Ok(None) };
        let has_state = || dev.state.lock().is_some();
        while !has_state() && self.read_line().await? {}
        Ok(Some(DevHooks {
            faults: Some(Arc::clone(&dev.faults)),
            recorder: dev.recorder.clone(),
            panel: Some(dev),
        }))
    }

    /// Follows the state until the other end of the pipe is closed, even by `kill -9`.
    pub(super) async fn follow(&mut self) -> io::Result<()> {
        while self.read_line().await? {}
        Ok(())
    }

    /// Returns false if the pipe is closed.
    async fn read_line(&mut self) -> io::Result<bool> {
        let mut line = Vec::new();
        (&mut self.lines).take(REPLY_BYTES_MAX).read_until(b'\n', &mut line).await?;
        if let Some(dev) = &self.dev {
            // A node that has restarted itself may begin in the middle of a line.
            let _ = dev.apply(&line);
        }
        Ok(!line.is_empty())
    }
}

/// The `a3 dev` that started this node.
#[derive(Debug)]
struct DevParent {
    dir: PathBuf,
    me: NodeNum,
    faults: Arc<InjectedFaults>,
    recorder: Option<Arc<Recorder>>,
    /// Whether a drop may wait for a write. `a3 dev` decides, because a state may be old.
    has_drop: AtomicBool,
    state: Mutex<Option<Arc<RawValue>>>,
}

impl DevParent {
    fn apply(&self, line: &[u8]) -> serde_json::Result<()> {
        let text: Box<RawValue> = serde_json::from_slice(line)?;
        let state: DevState = serde_json::from_str(text.get())?;
        let addresses = state.nodes.into_iter().map(|row| (row.mesh, NodeNum(row.node)));
        // The faults come first: a command that sees the state relies on them.
        self.faults.set(&state.faults, addresses.collect());
        self.has_drop.store(state.drops.contains(&self.me.0), Ordering::Relaxed);
        *self.state.lock() = Some(text.into());
        Ok(())
    }
}

impl DevPanel for DevParent {
    fn state(&self) -> Arc<RawValue> {
        self.state.lock().clone().unwrap_or_else(|| Box::<RawValue>::default().into())
    }

    fn recorder(&self) -> Option<&Recorder> {
        self.recorder.as_deref()
    }

    fn take_drop(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let request = ControlRequest::TakeDrop { node: self.me.0 };
            self.has_drop.swap(false, Ordering::Relaxed)
                && ask_for(&self.dir, &request).await.unwrap_or(false)
        })
    }

    fn ask(&self, request: Bytes) -> BoxFuture<'static, Result<Value, DevPanelError>> {
        let dir = self.dir.clone();
        Box::pin(async move {
            let request: ControlRequest = serde_json::from_slice(&request)
                .map_err(|e| DevPanelError::Refused(format!("not a request: {e}")))?;
            ask_for(&dir, &request).await.map_err(|error| match error {
                CliError::Unavailable(why) => DevPanelError::NoReply(why),
                error => DevPanelError::Refused(error.to_string()),
            })
        })
    }
}
