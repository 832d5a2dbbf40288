//! A caching DNS resolver. A lookup continues in the background even if its caller stops waiting,
//! and the cached addresses are used in the meantime.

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

/// How long to wait for a lookup before falling back to the cached addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);
/// How long to wait for a lookup when no addresses are cached.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a starting node waits for its seeds to resolve.
const SEED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// A lookup that takes at least this long is logged.
const SLOW_LOOKUP_THRESHOLD: Duration = Duration::from_secs(1);
/// Maximum number of cached names. The cache is cleared when it fills up.
const CACHED_NAMES_MAX: usize = 1024;

type LookupFn = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Resolves host names for an `HttpConnector`.
#[derive(Clone)]
pub(crate) struct Resolver {
    cache: Arc<Mutex<BTreeMap<String, watch::Sender<CacheEntry>>>>,
    look_up: Arc<LookupFn>,
}

#[derive(Default)]
struct CacheEntry {
    addresses: Vec<SocketAddr>,
    is_lookup_running: bool,
    /// What went wrong, if the last lookup failed or was slow.
    last_problem: Option<String>,
}

impl Resolver {
    /// Returns the process-wide resolver, which delegates lookups to the operating system.
    pub(crate) fn shared() -> Self {
        static SHARED: LazyLock<Resolver> = LazyLock::new(|| Resolver {
            cache: Arc::default(),
            look_up: Arc::new(|name| Ok((name, 0).to_socket_addrs()?.collect())),
        });
        SHARED.clone()
    }

    /// Expands `host:port` to its cached addresses, and starts a refresh. A name with at most one
    /// IPv4 and one IPv6 address is assumed to be a single machine. Such a name is returned
    /// unchanged, because names are easier to recognize than IP addresses.
    pub(super) fn addresses_of(&self, address: &str) -> Vec<String> {
        let Some((name, port)) = name_and_port(address) else { return vec![address.to_owned()] };
        let found: BTreeSet<IpAddr> =
            self.start_lookup(name).borrow().addresses.iter().map(SocketAddr::ip).collect();

        let ipv4_count = found.iter().filter(|ip| ip.is_ipv4()).count();
        let ipv6_count = found.len() - ipv4_count;
        if ipv4_count <= 1 && ipv6_count <= 1 {
            return vec![address.to_owned()];
        }
        found.into_iter().map(|ip| SocketAddr::new(ip, port).to_string()).collect()
    }

    /// Resolves the seeds up front, so that a node knows all their addresses when it first contacts
    /// them.
    pub(crate) async fn look_up_seeds(&self, seeds: &[String]) {
        let names = seeds.iter().filter_map(|seed| name_and_port(seed));
        timeout(SEED_LOOKUP_TIMEOUT, join_all(names.map(|(name, _)| self.resolve(name))))
            .await
            .ok();
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let mut entry = self.start_lookup(name);
        let wait = if entry.borrow().addresses.is_empty() {
            FIRST_LOOKUP_TIMEOUT
        } else {
            REFRESH_TIMEOUT
        };
        timeout(wait, entry.wait_for(|entry| !entry.is_lookup_running)).await.ok();

        let entry = entry.borrow();
        if !entry.addresses.is_empty() {
            return Ok(entry.addresses.clone());
        }
        Err(io::Error::other(entry.last_problem.as_deref().unwrap_or("the DNS lookup timed out")))
    }

    /// Starts a lookup, unless one is already running for this name.
    #[expect(clippy::disallowed_methods, reason = "getaddrinfo is a blocking call")]
    fn start_lookup(&self, name: &str) -> watch::Receiver<CacheEntry> {
        let mut names = self.cache.lock();
        if names.len() >= CACHED_NAMES_MAX {
            names.clear();
        }

        let entry = names.entry(name.to_owned()).or_default().clone();
        let receiver = entry.subscribe();
        let was_idle =
            entry.send_if_modified(|entry| !std::mem::replace(&mut entry.is_lookup_running, true));
        if !was_idle {
            return receiver;
        }

        let look_up = self.look_up.clone();
        let name = name.to_owned();
        let started_at = Instant::now();
        let sender = entry.clone();

        // Use a plain thread, because the runtime would wait for a blocking task at shutdown.
        let thread = std::thread::Builder::new().name("a3-dns".into()).spawn(move || {
            let found = look_up(&name);
            sender.send_modify(|entry| entry.finish_lookup(&name, found, started_at.elapsed()));
        });
        if thread.is_err() {
            entry.send_modify(|entry| entry.is_lookup_running = false);
        }
        receiver
    }
}

/// Splits `host:port`, unless the host is an IP address.
fn name_and_port(address: &str) -> Option<(&str, u16)> {
    let (name, port) = address.rsplit_once(':')?;
    address.parse::<SocketAddr>().is_err().then_some((name, port.parse().ok()?))
}

impl CacheEntry {
    fn finish_lookup(&mut self, name: &str, found: io::Result<Vec<SocketAddr>>, elapsed: Duration) {
        let trouble = match found {
            Ok(addresses) => {
                self.addresses = addresses;
                (elapsed >= SLOW_LOOKUP_THRESHOLD)
                    .then(|| format!("it took {:.1} s", elapsed.as_secs_f64()))
            }
            Err(error) => Some(error.to_string()),
        };

        if self.last_problem.is_none()
            && let Some(trouble) = &trouble
        {
            tracing::warn!(name, trouble, "a DNS lookup failed or was slow");
        }
        self.last_problem = trouble;
        self.is_lookup_running = false;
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
    async fn seed_name_shared_by_several_machines_resolves_to_all_of_them() {
        let look_up = Arc::new(|name: &str| {
            let found = if name == "all" { ["10.0.0.2", "10.0.0.1"] } else { ["10.0.0.1", "::1"] };
            Ok(found.map(|ip| SocketAddr::new(ip.parse().unwrap(), 0)).to_vec())
        });
        let resolver = Resolver { cache: Arc::default(), look_up };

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
        let resolver = Resolver { cache: Arc::default(), look_up };
        let [old, new] = [1, 2].map(|number| vec![SocketAddr::from(([10, 0, 0, number], 0))]);

        assert!(timeout(Duration::from_millis(1), resolver.resolve("n1")).await.is_err());
        answer.send(Ok(old.clone())).unwrap();
        assert_eq!(resolver.resolve("n1").await.unwrap(), old);
        assert_eq!(resolver.resolve("n1").await.unwrap(), old, "while a look-up hangs");

        answer.send(Err(io::Error::other("no such name"))).unwrap();
        assert_eq!(resolver.resolve("n1").await.unwrap(), old, "after a failure");

        answer.send(Ok(new.clone())).unwrap();
        let changes = async { while resolver.resolve("n1").await.unwrap() != new {} };
        timeout(FIRST_LOOKUP_TIMEOUT, changes).await.unwrap();

        drop(answer);
        assert!(resolver.resolve("n2").await.is_err());
    }
}
