//! Looks up the addresses of names. A look-up has a time of its own: it goes on when its caller has
//! stopped waiting, and the last addresses are used meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tower::Service;

/// How long a connection waits for a look-up before it uses the last addresses.
const FRESH_WAIT: Duration = Duration::from_millis(200);
/// How long it waits for the first look-up of a name.
const FIRST_WAIT: Duration = Duration::from_secs(30);
/// How long a start waits for the names of its seeds.
const SEEDS_WAIT: Duration = Duration::from_secs(2);
/// The log reports a look-up that takes this long.
const SLOW: Duration = Duration::from_secs(1);
/// Most names that are remembered. At this number, all are forgotten.
const NAMES_MAX: usize = 1024;

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// The resolver of an `HttpConnector`.
#[derive(Clone)]
pub struct Resolver {
    names: Arc<Mutex<BTreeMap<String, watch::Sender<KnownName>>>>,
    look_up: Arc<LookUp>,
}

#[derive(Default)]
struct KnownName {
    addresses: Vec<SocketAddr>,
    is_running: bool,
    /// Why the last look-up failed, or that it was slow.
    trouble: Option<String>,
}

impl Resolver {
    /// Returns the resolver of this process, which asks the operating system.
    pub fn shared() -> Self {
        static SHARED: LazyLock<Resolver> = LazyLock::new(|| Resolver {
            names: Arc::default(),
            look_up: Arc::new(|name| Ok((name, 0).to_socket_addrs()?.collect())),
        });
        SHARED.clone()
    }

    /// Returns the addresses of `host:port` by the last look-up, and starts the next one. A name of
    /// one machine stays as it is, because people know it better. It has at most one address of
    /// each IP version.
    pub(super) fn addresses_of(&self, address: &str) -> Vec<String> {
        let Some((name, port)) = name_and_port(address) else { return vec![address.to_owned()] };
        let found: BTreeSet<IpAddr> =
            self.start(name).borrow().addresses.iter().map(SocketAddr::ip).collect();
        let ipv4 = found.iter().filter(|ip| ip.is_ipv4()).count();
        if ipv4.max(found.len() - ipv4) < 2 {
            return vec![address.to_owned()];
        }
        found.into_iter().map(|ip| SocketAddr::new(ip, port).to_string()).collect()
    }

    /// Looks up the names of seeds, so that the first round of a node has all their addresses.
    pub async fn look_up_seeds(&self, seeds: &[String]) {
        let names = seeds.iter().filter_map(|seed| name_and_port(seed));
        timeout(SEEDS_WAIT, join_all(names.map(|(name, _)| self.resolve(name)))).await.ok();
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let mut known = self.start(name);
        let wait = if known.borrow().addresses.is_empty() { FIRST_WAIT } else { FRESH_WAIT };
        timeout(wait, known.wait_for(|known| !known.is_running)).await.ok();
        let known = known.borrow();
        if !known.addresses.is_empty() {
            return Ok(known.addresses.clone());
        }
        Err(io::Error::other(known.trouble.as_deref().unwrap_or("DNS does not reply")))
    }

    /// Starts a look-up, unless one is running.
    #[expect(clippy::disallowed_methods, reason = "the look-up of the system blocks")]
    fn start(&self, name: &str) -> watch::Receiver<KnownName> {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let known = names.entry(name.to_owned()).or_default().clone();
        let receiver = known.subscribe();
        if known.send_if_modified(|known| !std::mem::replace(&mut known.is_running, true)) {
            let (look_up, name, began) = (self.look_up.clone(), name.to_owned(), Instant::now());
            // Not a blocking task: the runtime would wait for it when the process ends.
            let finished = known.clone();
            let thread = std::thread::Builder::new().name("a3-dns".into()).spawn(move || {
                let found = look_up(&name);
                finished.send_modify(|known| known.finish(&name, found, began.elapsed()));
            });
            if thread.is_err() {
                known.send_modify(|known| known.is_running = false);
            }
        }
        receiver
    }
}

/// Splits `host:port`, unless the host is an IP address.
fn name_and_port(address: &str) -> Option<(&str, u16)> {
    let (name, port) = address.rsplit_once(':')?;
    address.parse::<SocketAddr>().is_err().then_some((name, port.parse().ok()?))
}

impl KnownName {
    fn finish(&mut self, name: &str, found: io::Result<Vec<SocketAddr>>, took: Duration) {
        let trouble = match found {
            Ok(addresses) => {
                self.addresses = addresses;
                (took >= SLOW).then(|| format!("it took {:.1} s", took.as_secs_f64()))
            }
            Err(error) => Some(error.to_string()),
        };
        if let (None, Some(trouble)) = (&self.trouble, &trouble) {
            tracing::warn!(name, trouble, "a DNS look-up failed or was slow");
        }
        (self.trouble, self.is_running) = (trouble, false);
    }
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.clone();
        Box::pin(async move { resolver.resolve(name.as_str()).await.map(Vec::into_iter) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn name_of_several_machines_stands_for_each_of_them() {
        let look_up = Arc::new(|name: &str| {
            let found = if name == "all" { ["10.0.0.2", "10.0.0.1"] } else { ["10.0.0.1", "::1"] };
            Ok(found.map(|ip| SocketAddr::new(ip.parse().unwrap(), 0)).to_vec())
        });
        let resolver = Resolver { names: Arc::default(), look_up };
        resolver.look_up_seeds(&["all:7".into(), "one:7".into()]).await;
        assert_eq!(resolver.addresses_of("all:7"), ["10.0.0.1:7", "10.0.0.2:7"]);
        for seed in ["one:7", "10.0.0.9:7", "[::1]:7"] {
            assert_eq!(resolver.addresses_of(seed), [seed]);
        }
    }

    #[tokio::test]
    async fn look_up_outlasts_its_caller_and_the_last_address_is_used_meanwhile() {
        let (answer, answers) = std::sync::mpsc::channel();
        let answers = Mutex::new(answers);
        let look_up = Arc::new(move |_: &str| answers.lock().recv().map_err(io::Error::other)?);
        let resolver = Resolver { names: Arc::default(), look_up };
        let [old, new] = [1, 2].map(|number| vec![SocketAddr::from(([10, 0, 0, number], 0))]);

        assert!(timeout(Duration::from_millis(1), resolver.resolve("n1")).await.is_err());
        answer.send(Ok(old.clone())).unwrap();
        assert_eq!(resolver.resolve("n1").await.unwrap(), old);
        assert_eq!(resolver.resolve("n1").await.unwrap(), old, "while a look-up hangs");
        answer.send(Err(io::Error::other("no such name"))).unwrap();
        assert_eq!(resolver.resolve("n1").await.unwrap(), old, "after a failure");
        answer.send(Ok(new.clone())).unwrap();
        let changes = async { while resolver.resolve("n1").await.unwrap() != new {} };
        timeout(FIRST_WAIT, changes).await.unwrap();
        drop(answer);
        assert!(resolver.resolve("n2").await.is_err());
    }
}
