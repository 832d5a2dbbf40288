//! The control socket of a running `a3 dev`, which lives in the cluster's directory. Requests and
//! replies are one line of JSON each.
//!
//! Invariants:
//! - Only the user who started the cluster can connect. The socket has mode 0600 before it accepts
//!   connections.
//! - A request is either executed immediately or rejected. A client that needs to wait for a node
//!   to start or stop polls the state.
//! - Requests are handled one at a time and are limited to [`REQUEST_BYTES_MAX`]. A client that
//!   takes longer than [`IO_TIMEOUT`] to send one is disconnected.
//! - A request is discarded if its client has stopped waiting, so a command that timed out while
//!   `a3 dev` was suspended does not take effect later.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_ports::Entropy as _;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tokio::time::timeout;

use super::request::ControlRequest;
use super::state::DevState;
use crate::system::SystemEntropy;
use crate::toolkit::CliError;

const SOCKET_FILE: &str = "dev.sock";
/// The longest socket path that macOS accepts. Linux allows four more bytes.
const PATH_BYTES_MAX: usize = 103;
/// The prefix of the temporary cluster directories that [`find_cluster_dir`] searches.
const DIR_PREFIX: &str = "a3-dev-";
/// The directory prefix for `a3 dev -- COMMAND`, whose cluster other commands must not discover.
const UNLISTED_DIR_PREFIX: &str = "a3-run-";
/// The environment variable that selects the cluster directory when `--dir` is not given.
pub(crate) const DEV_DIR_ENV_VAR: &str = "A3_DEV_DIR";
const REQUEST_BYTES_MAX: u64 = 16 << 10;
/// The maximum size of a reply, which is large enough for the longest timeline.
pub(crate) const REPLY_BYTES_MAX: u64 = 16 << 20;
/// The time allowed for sending or receiving one line.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
const LISTEN_BACKLOG: u32 = 128;
const NO_REPLY_REASON: &str = "no reply. If you suspended it with Ctrl-Z, run fg in its terminal. \
    Otherwise, its nodes may still be starting";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ControlReply {
    /// The request was executed.
    Done(Value),
    /// The request was refused for this reason.
    Refused(String),
    /// The requested node, key or lesson step does not exist.
    Missing(String),
}

/// The location of a cluster's control socket. If the path is too long for a socket address, we go
/// through a short symlink to the cluster directory. Dropping this value removes the symlink.
#[derive(Debug)]
struct Socket {
    path: PathBuf,
    symlink: Option<PathBuf>,
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(link) = &self.symlink {
            // A leftover symlink is harmless.
            let _ = std::fs::remove_file(link);
        }
    }
}

impl Socket {
    fn in_dir(dir: &Path) -> io::Result<Self> {
        let path = dir.join(SOCKET_FILE);
        if path.as_os_str().len() <= PATH_BYTES_MAX {
            return Ok(Self { path, symlink: None });
        }

        // Use /tmp rather than TMPDIR, which may be what made the path too long.
        let link = PathBuf::from(format!("/tmp/a3-link-{:016x}", SystemEntropy::default().u64()));
        std::os::unix::fs::symlink(std::path::absolute(dir)?, &link).map_err(|e| {
            io::Error::other(format!("the path is too long, and linking it from /tmp failed: {e}"))
        })?;
        Ok(Self { path: link.join(SOCKET_FILE), symlink: Some(link) })
    }

    async fn is_listening(&self) -> bool {
        let is_socket =
            self.path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket());
        if !is_socket {
            return false;
        }

        match UnixStream::connect(&self.path).await {
            Ok(_) => true,
            Err(error) => is_backlog_full(&error),
        }
    }

    /// Listens on the socket, replacing any stale socket file.
    fn bind(&self) -> io::Result<UnixListener> {
        match std::fs::remove_file(&self.path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }

        let socket = UnixSocket::new_stream()?;
        socket.bind(&self.path).map_err(explain_bind_error)?;
        std::fs::set_permissions(&self.path, Permissions::from_mode(0o600))?;
        socket.listen(LISTEN_BACKLOG)
    }
}

/// Whether a connection failed because the listener exists but has stopped accepting.
fn is_backlog_full(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

/// Adds advice to the errors that file systems without sockets return, such as sshfs and FAT.
fn explain_bind_error(error: io::Error) -> io::Error {
    match Errno::from_io_error(&error) {
        Some(Errno::PERM | Errno::OPNOTSUPP | Errno::NOSYS) => io::Error::other(format!(
            "{error}; this file system does not seem to support Unix sockets, so choose a --dir on \
             a local disk"
        )),
        _ => error,
    }
}

/// Whether the other side has closed the connection.
fn is_closed(stream: &UnixStream) -> bool {
    matches!(recv(stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((0, _)))
}

/// The server side of the control socket.
#[derive(Debug)]
pub(crate) struct ControlListener {
    listener: UnixListener,
    path: PathBuf,
}

impl ControlListener {
    /// Listens in the cluster's directory.
    ///
    /// # Errors
    /// Fails if the socket cannot be bound, or another `a3 dev` is already listening there.
    pub(crate) async fn listen(dir: &Path) -> Result<Self, CliError> {
        let socket_error = |e| CliError::for_path(&dir.join(SOCKET_FILE), e);
        let socket = Socket::in_dir(dir).map_err(socket_error)?;
        if socket.is_listening().await {
            return Err(CliError::Failed(format!(
                "another a3 dev is running in {}",
                dir.display()
            )));
        }

        let listener = socket.bind().map_err(socket_error)?;
        Ok(Self { listener, path: dir.join(SOCKET_FILE) })
    }

    /// Returns the next valid request and the connection to reply on. Invalid requests are answered
    /// with an error and skipped.
    pub(crate) async fn next_request(&self) -> io::Result<(ControlRequest, UnixStream)> {
        loop {
            let (mut stream, _) = self.listener.accept().await?;
            let reason = match timeout(IO_TIMEOUT, read_line(&mut stream, REQUEST_BYTES_MAX)).await
            {
                Ok(Ok(_)) if is_closed(&stream) => continue,
                Ok(Ok(line)) => match serde_json::from_slice(&line) {
                    Ok(request) => return Ok((request, stream)),
                    Err(e) => e.to_string(),
                },
                Ok(Err(e)) => e.to_string(),
                Err(_) => continue,
            };
            send_reply(stream, &ControlReply::Refused(format!("invalid request: {reason}"))).await;
        }
    }
}

impl Drop for ControlListener {
    fn drop(&mut self) {
        // If this fails, the next start replaces the stale socket.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Sends a reply. Errors are ignored, because the client may have disconnected.
pub(crate) async fn send_reply(mut stream: UnixStream, reply: &ControlReply) {
    let mut text = serde_json::to_vec(reply).unwrap_or_default();
    text.push(b'\n');
    let _ = timeout(IO_TIMEOUT, stream.write_all(&text)).await;
}

/// Sends a request to the cluster in `dir` and returns the resulting state.
pub(crate) async fn request_state(
    dir: &Path,
    request: &ControlRequest,
) -> Result<DevState, CliError> {
    send_request(dir, request).await
}

/// Sends a request to the cluster in `dir` and returns the reply.
///
/// # Errors
/// Fails with [`CliError::Unavailable`] if no cluster is running there or it does not reply. Fails
/// with [`CliError::Failed`] if it rejects the request.
pub(crate) async fn send_request<T: DeserializeOwned>(
    dir: &Path,
    request: &ControlRequest,
) -> Result<T, CliError> {
    let not_running =
        |e| CliError::Unavailable(format!("a3 dev is not running in {}: {e}", dir.display()));
    let no_reply =
        |reason: String| CliError::Unavailable(format!("a3 dev in {}: {reason}", dir.display()));

    let socket = Socket::in_dir(dir).map_err(not_running)?;
    let mut stream = match UnixStream::connect(&socket.path).await {
        Err(error) if is_backlog_full(&error) => return Err(no_reply(NO_REPLY_REASON.into())),
        result => result.map_err(not_running)?,
    };
    // Remove the symlink now, so that Ctrl-C during the wait cannot leave it behind.
    drop(socket);

    let exchange = async {
        let mut text = serde_json::to_vec(request)?;
        text.push(b'\n');
        stream.write_all(&text).await?;
        read_line(&mut stream, REPLY_BYTES_MAX).await
    };
    let reply = timeout(IO_TIMEOUT * 2, exchange).await;
    let line = reply.map_err(|_| no_reply(NO_REPLY_REASON.into()))?;
    let line = line.map_err(|e| no_reply(e.to_string()))?;

    match serde_json::from_slice(&line).map_err(|e| no_reply(e.to_string()))? {
        ControlReply::Done(reply) => T::deserialize(reply).map_err(|e| no_reply(e.to_string())),
        ControlReply::Refused(reason) => Err(CliError::Failed(reason)),
        ControlReply::Missing(reason) => Err(CliError::NotFound(reason)),
    }
}

/// Returns a fresh path for a cluster directory that [`find_cluster_dir`] can discover.
pub(crate) fn new_discoverable_dir() -> PathBuf {
    random_temp_path(DIR_PREFIX)
}

/// Returns a fresh path for a cluster directory that [`find_cluster_dir`] ignores.
pub(crate) fn new_unlisted_dir() -> PathBuf {
    random_temp_path(UNLISTED_DIR_PREFIX)
}

fn random_temp_path(prefix: &str) -> PathBuf {
    std::env::temp_dir().join(format!("{prefix}{:08x}", SystemEntropy::default().u64() as u32))
}

/// Returns the directory in `A3_DEV_DIR`.
pub(crate) fn dir_from_env() -> Option<PathBuf> {
    std::env::var_os(DEV_DIR_ENV_VAR).filter(|dir| !dir.is_empty()).map(PathBuf::from)
}

/// Returns the cluster directory from `A3_DEV_DIR`. If that is unset, looks for a cluster that this
/// user started without `--dir`.
///
/// # Errors
/// Fails if no such cluster is running, or more than one is.
pub(crate) async fn find_cluster_dir() -> Result<PathBuf, CliError> {
    if let Some(dir) = dir_from_env() {
        return Ok(dir);
    }

    let temp_dir = std::env::temp_dir();
    match &running_clusters(&temp_dir).await?[..] {
        [dir] => Ok(dir.clone()),
        [] => Err(CliError::Unavailable(format!(
            "a3 dev is not running (looked in {}/{DIR_PREFIX}*); start it in another terminal. \
             If you started it with --dir, pass the same --dir here or set A3_DEV_DIR",
            temp_dir.display()
        ))),
        dirs => {
            let choices: String =
                dirs.iter().map(|dir| format!("\n  --dir {}", dir.display())).collect();
            Err(CliError::Usage(format!("more than one a3 dev is running; choose one:{choices}")))
        }
    }
}

/// Returns the directories under `temp_dir` in which this user is running a cluster.
pub(crate) async fn running_clusters(temp_dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    let entries = std::fs::read_dir(temp_dir).map_err(|e| CliError::for_path(temp_dir, e))?;
    let user = rustix::process::geteuid().as_raw();

    let mut running = Vec::new();
    for dir in entries.flatten().map(|entry| entry.path()).filter(|dir| has_dir_prefix(dir)) {
        // Skip other users' clusters, whose sockets we are not permitted to open.
        if dir.metadata().is_ok_and(|metadata| metadata.uid() == user)
            && let Ok(socket) = Socket::in_dir(&dir)
            && socket.is_listening().await
        {
            running.push(dir);
        }
    }
    Ok(running)
}

/// Whether [`find_cluster_dir`] can discover a cluster in `dir`.
pub(crate) fn is_discoverable(dir: &Path) -> bool {
    dir.parent() == Some(&std::env::temp_dir()) && has_dir_prefix(dir)
}

fn has_dir_prefix(dir: &Path) -> bool {
    dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DIR_PREFIX))
}

/// Reads a line and strips the trailing newline.
async fn read_line(stream: &mut UnixStream, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    BufReader::new(stream.take(bytes_max)).read_until(b'\n', &mut line).await?;
    if line.pop() == Some(b'\n') {
        Ok(line)
    } else {
        Err(io::Error::other(format!("the line is incomplete, or longer than {bytes_max} bytes")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Receives one request and rejects it, echoing the request as the reason.
    async fn serve(control: &ControlListener) -> ControlRequest {
        let (request, stream) = control.next_request().await.unwrap();
        send_reply(stream, &ControlReply::Refused(format!("{request:?}"))).await;
        request
    }

    async fn send_raw(dir: &Path, text: &str) -> String {
        let mut stream = UnixStream::connect(dir.join(SOCKET_FILE)).await.unwrap();
        // The server may reply and disconnect before the whole text is sent.
        let _ = stream.write_all(text.as_bytes()).await;
        let mut reply = String::new();
        let _ = stream.read_to_string(&mut reply).await;
        reply
    }

    #[tokio::test]
    async fn requests_and_replies_round_trip() {
        // This path is too long for a socket address.
        let dir = tempfile::Builder::new().prefix(&"long".repeat(40)).tempdir().unwrap();
        let control = ControlListener::listen(dir.path()).await.unwrap();
        let mode = dir.path().join(SOCKET_FILE).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        for request in [
            ControlRequest::Ls,
            ControlRequest::Add { zone: Some("b\n".into()), weight: None },
            ControlRequest::Start { node: 2 },
            ControlRequest::Cut { node: 2, from: vec![1, 3] },
        ] {
            let (received, reply) =
                tokio::join!(serve(&control), request_state(dir.path(), &request));
            assert_eq!(received, request);
            assert_eq!(reply, Err(CliError::Failed(format!("{request:?}"))));
        }
    }

    #[tokio::test]
    async fn invalid_request_is_rejected_and_the_next_one_is_served() {
        let dir = tempfile::tempdir().unwrap();
        let control = ControlListener::listen(dir.path()).await.unwrap();
        let long = "x".repeat(REQUEST_BYTES_MAX as usize);

        let clients = async {
            let extra_field = "{\"do\":\"start\",\"node\":2,\"a\":1}\n";
            let invalid =
                ["hello\n", "{\"do\":\"stop\"}\n", "{\"do\":\"fly\"}\n", extra_field, &long];
            for text in invalid {
                assert!(send_raw(dir.path(), text).await.contains("invalid request"), "{text}");
            }
            request_state(dir.path(), &ControlRequest::Ls).await
        };
        let (received, reply) = tokio::join!(serve(&control), clients);

        assert_eq!(received, ControlRequest::Ls);
        assert_eq!(reply, Err(CliError::Failed("Ls".into())));
    }

    #[tokio::test]
    async fn stale_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let reply = request_state(dir.path(), &ControlRequest::Ls).await;
        assert!(matches!(reply, Err(CliError::Unavailable(_))), "{reply:?}");

        // Leave a stale socket behind, as `kill -9` would.
        drop(std::os::unix::net::UnixListener::bind(dir.path().join(SOCKET_FILE)).unwrap());
        assert!(matches!(
            request_state(dir.path(), &ControlRequest::Ls).await,
            Err(CliError::Unavailable(_))
        ));

        let control = ControlListener::listen(dir.path()).await.unwrap();
        let second = ControlListener::listen(dir.path()).await;
        let Err(CliError::Failed(reason)) = second else { panic!("{second:?}") };
        assert!(reason.contains("another a3 dev is running"), "{reason}");

        drop(control);
        assert!(!dir.path().join(SOCKET_FILE).exists());
    }

    #[tokio::test]
    async fn request_that_timed_out_advises_fg_and_is_never_executed() {
        let dir = tempfile::tempdir().unwrap();
        let control = ControlListener::listen(dir.path()).await.unwrap();

        tokio::time::pause();
        let error = request_state(dir.path(), &ControlRequest::Kill { node: 2 }).await.unwrap_err();
        tokio::time::resume();
        assert!(error.to_string().contains("run fg"), "{error}");

        let (received, _) =
            tokio::join!(serve(&control), request_state(dir.path(), &ControlRequest::Ls));
        assert_eq!(received, ControlRequest::Ls);
    }

    #[test]
    fn file_system_is_blamed_only_if_it_lacks_sockets() {
        assert!(explain_bind_error(Errno::PERM.into()).to_string().contains("local disk"));
        assert!(!explain_bind_error(Errno::ACCESS.into()).to_string().contains("local disk"));
    }
}
