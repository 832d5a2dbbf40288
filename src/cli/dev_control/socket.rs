//! The control socket of a running `a3 dev`, in the directory of the cluster. Requests and replies
//! are one line of JSON each.
//!
//! Invariants:
//! - Only the user who started the cluster can connect. The socket has mode 0600 before it accepts
//!   connections.
//! - A request is executed at once or refused. A client that waits for a node to start or stop
//!   repeats its request.
//! - Requests are handled one at a time and have at most [`REQUEST_BYTES_MAX`] bytes. A client that
//!   takes longer than [`TIMEOUT`] to send one is disconnected.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_ports::Entropy as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tokio::time::timeout;

use super::super::CliError;
use super::request::ControlRequest;
use super::state::DevState;
use crate::system::SystemEntropy;

/// The name of the socket in the cluster's directory.
const SOCKET: &str = "dev.sock";
/// Maximum length of the path of a socket on macOS, in bytes. Linux allows four more.
const PATH_BYTES_MAX: usize = 103;
/// The prefix of directories whose name was not chosen by the user.
const PREFIX: &str = "a3-dev-";
/// The same for the cluster of a command, which other commands must not find.
const UNLISTED_PREFIX: &str = "a3-run-";
/// The variable that names the directory of the cluster, for commands without `--dir`.
pub(in crate::cli) const DIR_VARIABLE: &str = "A3_DEV_DIR";
/// Maximum size of a request, in bytes.
const REQUEST_BYTES_MAX: u64 = 16 << 10;
/// Maximum size of a reply, in bytes. It fits the longest timeline.
pub(in crate::cli) const REPLY_BYTES_MAX: u64 = 16 << 20;
/// Timeout of sending or receiving a line.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of waiting connections.
const BACKLOG: u32 = 128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::cli) enum ControlReply {
    /// The request was executed.
    Done(Value),
    /// The request was refused for this reason.
    Refused(String),
    /// There is no such node.
    Missing(String),
}

/// The socket in a cluster's directory. If its path is too long for a socket, it is addressed
/// through a short link to the directory, which exists as long as this value.
#[derive(Debug)]
struct Socket {
    path: PathBuf,
    link: Option<PathBuf>,
}

impl Drop for Socket {
    fn drop(&mut self) {
        // A link that stays does no harm.
        let _ = self.link.as_ref().map(std::fs::remove_file);
    }
}

impl Socket {
    fn of(dir: &Path) -> io::Result<Self> {
        let path = dir.join(SOCKET);
        if path.as_os_str().len() <= PATH_BYTES_MAX {
            return Ok(Self { path, link: None });
        }
        // TMPDIR may be the reason why the path is long.
        let link = PathBuf::from(format!("/tmp/a3-link-{:016x}", SystemEntropy::default().u64()));
        std::os::unix::fs::symlink(std::path::absolute(dir)?, &link).map_err(|e| {
            io::Error::other(format!("so long a path needs a link in /tmp, which failed: {e}"))
        })?;
        Ok(Self { path: link.join(SOCKET), link: Some(link) })
    }

    /// Whether a process listens on the socket.
    async fn is_listening(&self) -> bool {
        let is_socket =
            self.path.symlink_metadata().is_ok_and(|facts| facts.file_type().is_socket());
        is_socket && UnixStream::connect(&self.path).await.is_ok()
    }

    /// Listens on the socket. Replaces a stale one that no process uses any more.
    fn bind(&self) -> io::Result<UnixListener> {
        match std::fs::remove_file(&self.path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(&self.path)?;
        std::fs::set_permissions(&self.path, Permissions::from_mode(0o600))?;
        socket.listen(BACKLOG)
    }
}

/// Receives the requests.
#[derive(Debug)]
pub(in crate::cli) struct Control {
    listener: UnixListener,
    path: PathBuf,
}

impl Control {
    /// Listens in the cluster's directory.
    ///
    /// # Errors
    /// If this fails, or another `a3 dev` already listens there.
    pub(in crate::cli) async fn listen(dir: &Path) -> Result<Self, CliError> {
        let cannot = |e| CliError::of_file(&dir.join(SOCKET), e);
        let socket = Socket::of(dir).map_err(cannot)?;
        if socket.is_listening().await {
            return Err(CliError::Failed(format!(
                "another a3 dev is running in {}",
                dir.display()
            )));
        }
        let listener = socket.bind().map_err(cannot)?;
        Ok(Self { listener, path: dir.join(SOCKET) })
    }

    /// Returns the next valid request and the connection for its reply. Invalid requests get an
    /// error.
    pub(in crate::cli) async fn next(&self) -> io::Result<(ControlRequest, UnixStream)> {
        loop {
            let (mut stream, _) = self.listener.accept().await?;
            let why = match timeout(TIMEOUT, read_line(&mut stream, REQUEST_BYTES_MAX)).await {
                Ok(Ok(line)) => match serde_json::from_slice(&line) {
                    Ok(request) => return Ok((request, stream)),
                    Err(e) => e.to_string(),
                },
                Ok(Err(e)) => e.to_string(),
                Err(_) => continue,
            };
            send_reply(stream, &ControlReply::Refused(format!("not a request: {why}"))).await;
        }
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        // If this fails, the next start replaces the stale socket.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Sends a reply. Errors do not matter, because the client may have disconnected.
pub(in crate::cli) async fn send_reply(mut stream: UnixStream, reply: &ControlReply) {
    let mut text = serde_json::to_vec(reply).unwrap_or_default();
    text.push(b'\n');
    let _ = timeout(TIMEOUT, stream.write_all(&text)).await;
}

/// Sends a request to the cluster in this directory, and returns the state after it.
pub(in crate::cli) async fn ask(
    dir: &Path,
    request: &ControlRequest,
) -> Result<DevState, CliError> {
    ask_for(dir, request).await
}

/// Sends a request to the cluster in this directory and returns the reply.
///
/// # Errors
/// [`CliError::Unavailable`] if no cluster runs there or it does not reply. [`CliError::Failed`] if
/// it refuses the request.
pub(in crate::cli) async fn ask_for<T: DeserializeOwned>(
    dir: &Path,
    request: &ControlRequest,
) -> Result<T, CliError> {
    let none =
        |e| CliError::Unavailable(format!("a3 dev is not running in {}: {e}", dir.display()));
    let socket = Socket::of(dir).map_err(none)?;
    let mut stream = UnixStream::connect(&socket.path).await.map_err(none)?;
    // Ctrl-C during the wait would leave its link behind.
    drop(socket);
    let exchange = async {
        let mut text = serde_json::to_vec(request)?;
        text.push(b'\n');
        stream.write_all(&text).await?;
        read_line(&mut stream, REPLY_BYTES_MAX).await
    };
    let no_reply =
        |why: String| CliError::Unavailable(format!("a3 dev in {}: {why}", dir.display()));
    let reply = timeout(TIMEOUT * 2, exchange).await;
    let line = reply.map_err(|_| no_reply("no reply; its nodes may still be starting".into()))?;
    let line = line.map_err(|e| no_reply(e.to_string()))?;
    match serde_json::from_slice(&line).map_err(|e| no_reply(e.to_string()))? {
        ControlReply::Done(reply) => T::deserialize(reply).map_err(|e| no_reply(e.to_string())),
        ControlReply::Refused(why) => Err(CliError::Failed(why)),
        ControlReply::Missing(why) => Err(CliError::NotFound(why)),
    }
}

/// Returns a new path for the directory of a cluster, where [`find`] searches.
pub(in crate::cli) fn new_dir() -> PathBuf {
    random_dir(PREFIX)
}

/// Returns a new path where [`find`] does not search.
pub(in crate::cli) fn new_unlisted_dir() -> PathBuf {
    random_dir(UNLISTED_PREFIX)
}

fn random_dir(prefix: &str) -> PathBuf {
    std::env::temp_dir().join(format!("{prefix}{:08x}", SystemEntropy::default().u64() as u32))
}

/// Returns the directory in `A3_DEV_DIR`.
pub(in crate::cli) fn named_dir() -> Option<PathBuf> {
    std::env::var_os(DIR_VARIABLE).filter(|dir| !dir.is_empty()).map(PathBuf::from)
}

/// Returns the directory in `A3_DEV_DIR`, or that of the only cluster that this user runs without
/// `--dir`.
///
/// # Errors
/// If there is none, or more than one.
pub(in crate::cli) async fn find() -> Result<PathBuf, CliError> {
    if let Some(dir) = named_dir() {
        return Ok(dir);
    }
    let temporary = std::env::temp_dir();
    let listed = std::fs::read_dir(&temporary).map_err(|e| CliError::of_file(&temporary, e))?;
    let named =
        listed.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX));
    let mut running = Vec::new();
    for dir in named.map(|entry| entry.path()) {
        // A cluster of another user would reject the connection.
        let own =
            dir.metadata().is_ok_and(|facts| facts.uid() == rustix::process::geteuid().as_raw());
        let Some(socket) = Socket::of(&dir).ok().filter(|_| own) else { continue };
        if socket.is_listening().await {
            running.push(dir);
        }
    }
    match &running[..] {
        [one] => Ok(one.clone()),
        [] => Err(CliError::Unavailable(format!(
            "a3 dev is not running (looked in {}/{PREFIX}*); start it in another terminal, or set --dir",
            temporary.display()
        ))),
        many => {
            let all: Vec<String> =
                many.iter().map(|dir| format!("\n  --dir {}", dir.display())).collect();
            Err(CliError::Usage(format!(
                "more than one a3 dev is running; choose one:{}",
                all.concat()
            )))
        }
    }
}

/// Whether [`find`] searches this directory.
pub(in crate::cli) fn is_found(dir: &Path) -> bool {
    let name = dir.file_name().map(|name| name.to_string_lossy().starts_with(PREFIX));
    dir.parent() == Some(&std::env::temp_dir()) && name == Some(true)
}

/// Reads a line and removes its end.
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

    /// Refuses one request with the request as the reason, and returns it.
    async fn serve(control: &Control) -> ControlRequest {
        let (request, stream) = control.next().await.unwrap();
        send_reply(stream, &ControlReply::Refused(format!("{request:?}"))).await;
        request
    }

    async fn raw(dir: &Path, text: &str) -> String {
        let mut stream = UnixStream::connect(dir.join(SOCKET)).await.unwrap();
        // The server may reply and disconnect before the whole text is sent.
        let _ = stream.write_all(text.as_bytes()).await;
        let mut reply = String::new();
        let _ = stream.read_to_string(&mut reply).await;
        reply
    }

    #[tokio::test]
    async fn requests_and_replies_round_trip() {
        // The path is longer than a socket's path may be.
        let dir = tempfile::Builder::new().prefix(&"long".repeat(40)).tempdir().unwrap();
        let control = Control::listen(dir.path()).await.unwrap();
        let mode = dir.path().join(SOCKET).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        for request in [
            ControlRequest::Ls,
            ControlRequest::Add { zone: Some("b\n".into()), weight: None },
            ControlRequest::Start { node: 2 },
            ControlRequest::Cut { node: 2, from: vec![1, 3] },
        ] {
            let (received, reply) = tokio::join!(serve(&control), ask(dir.path(), &request));
            assert_eq!(
                (&received, reply),
                (&request, Err(CliError::Failed(format!("{request:?}"))))
            );
        }
    }

    #[tokio::test]
    async fn invalid_request_is_rejected_and_the_next_one_is_served() {
        let dir = tempfile::tempdir().unwrap();
        let control = Control::listen(dir.path()).await.unwrap();
        let long = "x".repeat(REQUEST_BYTES_MAX as usize);
        let clients = async {
            let more = "{\"do\":\"start\",\"node\":2,\"a\":1}\n";
            let wrong = ["hello\n", "{\"do\":\"stop\"}\n", "{\"do\":\"fly\"}\n", more, &long];
            for text in wrong {
                assert!(raw(dir.path(), text).await.contains("not a request"), "{text}");
            }
            ask(dir.path(), &ControlRequest::Ls).await
        };
        let (received, reply) = tokio::join!(serve(&control), clients);
        assert_eq!((received, reply), (ControlRequest::Ls, Err(CliError::Failed("Ls".into()))));
    }

    #[tokio::test]
    async fn stale_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let nobody = ask(dir.path(), &ControlRequest::Ls).await;
        assert!(matches!(nobody, Err(CliError::Unavailable(_))), "{nobody:?}");
        // A socket as `kill -9` leaves it.
        drop(std::os::unix::net::UnixListener::bind(dir.path().join(SOCKET)).unwrap());
        assert!(matches!(
            ask(dir.path(), &ControlRequest::Ls).await,
            Err(CliError::Unavailable(_))
        ));
        let control = Control::listen(dir.path()).await.unwrap();
        let second = Control::listen(dir.path()).await;
        assert!(
            matches!(&second, Err(CliError::Failed(why)) if why.contains("another a3 dev is running")),
            "{second:?}"
        );
        drop(control);
        assert!(!dir.path().join(SOCKET).exists());
    }
}
