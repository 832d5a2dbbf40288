//! A node's link to its parent process. The node's stdin is a pipe that stays open until the parent
//! exits.
//!
//! If the parent is `a3 dev`, it also sends each new cluster state through that pipe as a line of
//! JSON, and reads timeline events from the node's stdout.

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

use crate::http::{DevPanel, DevPanelError};
use crate::server::{DevHooks, InjectedFaults};
use crate::toolkit::CliError;
use crate::toolkit::dev_control::request::ControlRequest;
use crate::toolkit::dev_control::socket::{REPLY_BYTES_MAX, send_request};
use crate::toolkit::dev_control::state::DevState;

pub(super) struct ParentPipe {
    lines: BufReader<pipe::Receiver>,
    /// `None` unless the parent is `a3 dev`.
    dev_parent: Option<Arc<DevParent>>,
}

impl ParentPipe {
    /// Opens the pipe on stdin. If the parent is `a3 dev`, `dev_dir` is its cluster directory.
    pub(super) fn open(dev_dir: Option<PathBuf>, me: NodeNum) -> io::Result<Self> {
        let stdin = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
        let dev_parent = dev_dir.map(|dir| Arc::new(DevParent::new(dir, me)));
        Ok(Self { lines: BufReader::new(stdin), dev_parent })
    }

    /// Returns the hooks through which `a3 dev` controls the node. This first waits for `a3 dev` to
    /// send the cluster state, so that an injected partition applies from the node's first message.
    pub(super) async fn dev_hooks(&mut self) -> io::Result<Option<DevHooks>> {
        let Some(dev) = self.dev_parent.clone() else { return Ok(None) };

        let has_state = || dev.state.lock().is_some();
        while !has_state() && self.read_line().await? {}

        Ok(Some(DevHooks {
            faults: Some(Arc::clone(&dev.faults)),
            recorder: dev.recorder.clone(),
            panel: Some(dev),
        }))
    }

    /// Applies state updates until the pipe closes, which happens even if the parent is killed.
    pub(super) async fn apply_updates_until_closed(&mut self) -> io::Result<()> {
        while self.read_line().await? {}
        Ok(())
    }

    /// Reads one line and applies the cluster state in it. Returns false if the pipe is closed.
    async fn read_line(&mut self) -> io::Result<bool> {
        let mut line = Vec::new();
        (&mut self.lines).take(REPLY_BYTES_MAX).read_until(b'\n', &mut line).await?;

        if let Some(dev) = &self.dev_parent {
            // Ignore parse errors: after re-executing itself, a node may start reading mid-line.
            let _ = dev.apply_state(&line);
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
    /// Whether `a3 dev` has told this node to drop a response to a client. The flag can be stale,
    /// so `take_pending_drop` checks with `a3 dev` before a response is dropped.
    has_pending_response_drop: AtomicBool,
    state: Mutex<Option<Arc<RawValue>>>,
}

impl DevParent {
    fn new(dir: PathBuf, me: NodeNum) -> Self {
        let faults = Arc::new(InjectedFaults::new(me));

        // The timeline goes to `a3 dev` through stdout. The node also runs without a recorder.
        let stdout = io::stdout().as_fd().try_clone_to_owned();
        let recorder = stdout.and_then(|socket| Recorder::start(socket.into())).ok();

        Self {
            dir,
            me,
            faults,
            recorder,
            has_pending_response_drop: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    fn apply_state(&self, line: &[u8]) -> serde_json::Result<()> {
        let text: Box<RawValue> = serde_json::from_slice(line)?;
        let state: DevState = serde_json::from_str(text.get())?;
        let addresses = state.nodes.into_iter().map(|row| (row.mesh_address, NodeNum(row.node)));

        // Apply the faults before publishing the state, because readers of the state assume that
        // the faults it lists are already in effect.
        self.faults.set(&state.faults, addresses.collect());
        self.has_pending_response_drop
            .store(state.pending_response_drops.contains(&self.me.0), Ordering::Relaxed);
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

    fn take_pending_drop(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let request = ControlRequest::TakeDrop { node: self.me.0 };
            self.has_pending_response_drop.swap(false, Ordering::Relaxed)
                && send_request(&self.dir, &request).await.unwrap_or(false)
        })
    }

    fn forward_request(&self, request: Bytes) -> BoxFuture<'static, Result<Value, DevPanelError>> {
        let dir = self.dir.clone();
        Box::pin(async move {
            let request: ControlRequest = serde_json::from_slice(&request)
                .map_err(|e| DevPanelError::Refused(format!("invalid request: {e}")))?;

            send_request(&dir, &request).await.map_err(|error| match error {
                CliError::Unavailable(reason) => DevPanelError::NoReply(reason),
                error => DevPanelError::Refused(error.to_string()),
            })
        })
    }
}
