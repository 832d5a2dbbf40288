//! Listings, which page through the cluster's keys in sorted order.
//!
//! This is the driver of `protocol::listing`: it sends scans and waits for replies. Nothing is kept
//! between pages, so a slow client uses no memory here.
//!
//! Invariants:
//! - A page contains only keys that the state machine has resolved. At the deadline, those keys are
//!   returned even if the page is short. Patience is spent only on a page that has none yet.
//! - The node's memory budget limits how many pages are built concurrently. Other requests wait.

mod metrics;
mod serve;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Destination, PeerError, PeerReply, PeerRequest};
pub use a3_protocol::listing::{KeyPage, ListRequest, ListedKey};
use a3_protocol::listing::{ListingMachine, ListingState, ScanToSend};
use a3_types::{Epoch, Key, Level, NodeNum, RecordInfo, Refusal, ReplyError, SlotSet};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::kv::coordinator::Coordinator;
use super::kv::request::{Failure, FailureKind, Get, ReadPurpose, ReadResult};
use super::topology::consensus::TopologyConsensus;
use crate::parts::NodeParts;
use crate::shared::deadline::{Deadline, within};
use metrics::Metrics;

/// A scan reads many rows, so it needs a longer timeout than a single read.
const TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Why a page could not be listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListingFailure {
    pub kind: FailureKind,
    /// The unavailable slots. If this is empty and `kind` is `Unavailable`, this node was too busy.
    pub slots: SlotSet,
    /// The nodes that did not reply, and why.
    pub failed: Vec<(NodeNum, ReplyError)>,
}

pub(crate) struct Lister {
    parts: NodeParts,
    coordinator: Arc<Coordinator>,
    consensus: Arc<TopologyConsensus>,
    page_permits: Semaphore,
    metrics: Metrics,
}

struct ScanReply {
    scan_number: usize,
    from: NodeNum,
    result: Result<PeerReply, PeerError>,
}

#[derive(Default)]
struct ScansInFlight {
    scans: FuturesUnordered<BoxFuture<'static, ScanReply>>,
    /// When each scan times out, by scan number.
    timeouts: BTreeMap<usize, Instant>,
    /// The node that owes each scan's reply, by scan number.
    sources: BTreeMap<usize, NodeNum>,
}

enum ScanEvent {
    Reply(ScanReply),
    ScanTimedOut(usize),
    DeadlinePassed,
}

impl ScansInFlight {
    async fn next_event(&mut self, deadline: Instant) -> ScanEvent {
        let timeouts = self.timeouts.iter().map(|(number, at)| (*number, *at));
        let next_timeout = timeouts.min_by_key(|(_, at)| *at);
        let wake_at = next_timeout.map_or(deadline, |(_, at)| at.min(deadline));

        match (timeout_at(wake_at, self.scans.next()).await, next_timeout) {
            (Ok(Some(reply)), _) => {
                self.timeouts.remove(&reply.scan_number);
                self.sources.remove(&reply.scan_number);
                ScanEvent::Reply(reply)
            }
            (Err(_), Some((number, at))) if at < deadline => {
                self.timeouts.remove(&number);
                ScanEvent::ScanTimedOut(number)
            }
            // `Ok(None)` cannot happen, because the state machine only waits while a scan is in
            // flight.
            (Ok(None) | Err(_), _) => ScanEvent::DeadlinePassed,
        }
    }
}

impl Lister {
    pub(crate) fn new(
        parts: &NodeParts,
        coordinator: &Arc<Coordinator>,
        consensus: &Arc<TopologyConsensus>,
    ) -> Self {
        Self {
            parts: parts.clone(),
            coordinator: Arc::clone(coordinator),
            consensus: Arc::clone(consensus),
            page_permits: Semaphore::new(parts.options.memory.pages),
            metrics: Metrics::new(),
        }
    }

    /// Returns one page. A key with a huge value ends the page and is listed
    /// without the value, so that the caller can reserve memory before
    /// [`Self::fetch_omitted_value`] reads it.
    ///
    /// # Errors
    /// Fails if a slot is unavailable and `partial` is false, or the deadline passes before any key
    /// is resolved.
    pub(crate) async fn list_page(
        &self,
        request: ListRequest,
        deadline: impl Into<Deadline>,
    ) -> Result<KeyPage, ListingFailure> {
        let started_at = Instant::now();
        let page = self.build_page(request, deadline.into()).await;
        self.metrics.record_page(started_at.elapsed(), page.is_err());
        page
    }

    /// Reads the huge value that [`Self::list_page`] omitted, if there is one.
    ///
    /// # Errors
    /// Fails if the value cannot be read for a reason other than corruption.
    pub(crate) async fn fetch_omitted_value(
        &self,
        page: &mut KeyPage,
        level: Level,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Some(ListedKey { key, .. }) = page.items.pop_if(|item| item.is_huge_value_omitted())
        else {
            return Ok(());
        };

        let read = |deadline| self.read_key(&key, level, deadline);
        let is_damaged = |(_, reason): &(_, _)| *reason == ReplyError::Refused(Refusal::Damaged);
        let outline =
            match self.coordinator.backpressure.read(read, deadline.into(), || deadline).await {
                Ok(found) => {
                    page.strict &= has_majority(&found, level);
                    match found.record {
                        Some(record) if found.live => Some(RecordInfo::from_record(&record, true)),
                        // The key was deleted or has expired since it was listed.
                        _ => return Ok(()),
                    }
                }
                Err(failure)
                    if !failure.is_overloaded(0) && failure.failed.iter().any(is_damaged) =>
                {
                    None
                }
                Err(failure) => return Err(failure),
            };

        page.items.push(ListedKey { key, outline });
        Ok(())
    }

    /// Feeds scan replies and timeouts to the state machine until it has a page.
    async fn build_page(
        &self,
        request: ListRequest,
        mut deadline: Deadline,
    ) -> Result<KeyPage, ListingFailure> {
        let failure = |kind| ListingFailure { kind, slots: SlotSet::NONE, failed: Vec::new() };
        // The semaphore is never closed.
        let Ok(Ok(_permit)) = timeout_at(deadline.at, self.page_permits.acquire()).await else {
            return Err(failure(FailureKind::Unavailable));
        };

        let ring = self.parts.routing.ring().ok_or_else(|| failure(FailureKind::NotReady))?;
        let mut epoch = ring.epoch();
        let level = request.level;
        let mut machine = ListingMachine::new(
            request,
            self.parts.health.view(),
            ring,
            self.parts.clock.median_time().earlier,
        );
        let reachability = |node| self.parts.health.reachability(node);
        let mut in_flight = ScansInFlight::default();
        let mut to_send = machine.start(&reachability);

        loop {
            if machine.has_advanced() {
                deadline.patience = Duration::ZERO;
            }

            self.send(&mut in_flight, std::mem::take(&mut to_send), epoch, deadline);
            match machine.state() {
                ListingState::Complete => return Ok(machine.into_page()),
                // The scans failed only because the deadline passed, so return the keys found so
                // far.
                ListingState::Failed if Instant::now() >= deadline.at => {
                    return partial_page_on_timeout(machine);
                }
                ListingState::Failed => {
                    return Err(listing_failure(&machine, FailureKind::Unavailable));
                }
                ListingState::Unsure(key) => {
                    to_send = machine.on_read(self.read(key, level, deadline).await);
                    continue;
                }
                ListingState::Waiting => {}
            }

            to_send = match self.next_event(&mut in_flight, deadline).await {
                // A replica has a newer topology, so fetch it and scan again.
                ScanEvent::Reply(ScanReply {
                    from,
                    result: Ok(PeerReply::WrongEpoch { epoch: theirs }),
                    ..
                }) if theirs > epoch => {
                    if timeout_at(deadline.end(), self.consensus.fetch_from(from)).await.is_err() {
                        return partial_page_on_timeout(machine);
                    }
                    let ring = self.parts.routing.ring().filter(|ring| ring.epoch() > epoch);
                    let ring =
                        ring.ok_or_else(|| listing_failure(&machine, FailureKind::NotReady))?;
                    epoch = ring.epoch();
                    in_flight = ScansInFlight::default();
                    machine.restart(ring, &reachability)
                }
                ScanEvent::Reply(ScanReply { scan_number, result, .. }) => {
                    let reply = match result {
                        Ok(PeerReply::Scanned(page)) => Ok(page),
                        Ok(_) => Err(ReplyError::UnexpectedReply),
                        Err(error) => Err(ReplyError::Peer(error)),
                    };
                    machine.on_reply(scan_number, reply, &reachability)
                }
                ScanEvent::ScanTimedOut(scan_number) => {
                    if let Some(source) = in_flight.sources.get(&scan_number) {
                        self.parts.health.request_probes(*source);
                    }
                    machine.on_source_timeout(scan_number, &reachability)
                }
                ScanEvent::DeadlinePassed => return partial_page_on_timeout(machine),
            };
        }
    }

    async fn next_event(&self, in_flight: &mut ScansInFlight, deadline: Deadline) -> ScanEvent {
        let sources: Vec<NodeNum> = in_flight.sources.values().copied().collect();
        let is_hopeless = || sources.iter().all(|node| self.parts.health.ignores_probes(*node));
        let event = within(deadline, is_hopeless, in_flight.next_event(deadline.end())).await;
        event.unwrap_or(ScanEvent::DeadlinePassed)
    }

    fn send(
        &self,
        in_flight: &mut ScansInFlight,
        to_send: Vec<ScanToSend>,
        epoch: Epoch,
        deadline: Deadline,
    ) {
        for ScanToSend { number, to, scan } in to_send {
            let timeout = self.parts.health.timeout_before(to, deadline.at).max(TIMEOUT_MIN);
            in_flight.timeouts.insert(number, Instant::now() + timeout);
            in_flight.sources.insert(number, to);

            let request = PeerRequest::Scan { epoch, scan };
            let call = self.parts.peers.call(Destination::Member(to), request, deadline.end());
            let reply =
                async move { ScanReply { scan_number: number, from: to, result: call.await } };
            in_flight.scans.push(Box::pin(reply));
        }
    }

    /// Reads a key, because a scan omitted its record or found it corrupt. At `quorum`, the read also
    /// repairs a corrupt copy. Returns the record, and whether the read was strict.
    async fn read(
        &self,
        key: Key,
        level: Level,
        deadline: Deadline,
    ) -> Result<(Option<RecordInfo>, bool), ()> {
        let found = self.read_key(&key, level, deadline).await.map_err(|_| ())?;
        let is_strict = has_majority(&found, level);
        Ok((found.record.map(|record| RecordInfo::from_record(&record, true)), is_strict))
    }

    async fn read_key(
        &self,
        key: &Key,
        level: Level,
        deadline: Deadline,
    ) -> Result<ReadResult, Failure> {
        let purpose = ReadPurpose::Value;
        let get = Get { key: key.clone(), level, deadline, purpose };
        self.coordinator.read(get).await
    }
}

/// Whether a majority of the home replicas answered a read. At `one`, `strict` says only that no
/// fallback did.
fn has_majority(found: &ReadResult, level: Level) -> bool {
    found.strict && (level != Level::One || found.replicas.len() == 1)
}

/// Returns the keys that were resolved by the deadline, or a failure if there was no progress.
fn partial_page_on_timeout(machine: ListingMachine) -> Result<KeyPage, ListingFailure> {
    if machine.has_advanced() {
        return Ok(machine.into_page());
    }
    Err(ListingFailure {
        kind: FailureKind::TimedOut,
        slots: SlotSet::NONE,
        failed: machine.failures(),
    })
}

fn listing_failure(machine: &ListingMachine, kind: FailureKind) -> ListingFailure {
    ListingFailure { kind, slots: machine.missing_slots(), failed: machine.failures() }
}
