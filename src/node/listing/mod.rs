//! Listings: keys in order over the whole cluster, page by page.
//!
//! This is the driver of `protocol::listing`: it sends scans and waits for replies. Nothing is kept
//! between pages, so a slow client uses no memory here.
//!
//! Invariants:
//! - A page has only keys that the state machine has settled. At the deadline the settled keys are
//!   the page, even if it is short.
//! - The memory of the node limits the pages that are built at a time; further requests wait.

mod metrics;
mod serve;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Destination, PeerError, PeerReply, PeerRequest};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::kv::coordinator::Coordinator;
use super::kv::request::{Failure, FailureKind, Get, ReadPurpose, ReadResult};
use super::topology::consensus::TopologyConsensus;
use crate::parts::NodeParts;
use a3_protocol::listing::{Coverage, ListingMachine, ListingState, ScanToSend};
pub use a3_protocol::listing::{KeyPage, ListRequest, ListedKey};
use a3_types::{Key, Level, NodeNum, RecordInfo, Refusal, ReplyError, SlotSet};

use metrics::Metrics;

/// Least timeout of a scan. A scan reads many rows and takes longer than a read.
const TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Why a request got no page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListingFailure {
    pub kind: FailureKind,
    /// The unavailable slots. If there are none, `Unavailable` means that the page got no permit.
    pub slots: SlotSet,
    /// The nodes that did not reply, and why.
    pub failed: Vec<(NodeNum, String)>,
}

pub struct Lister {
    parts: NodeParts,
    coordinator: Arc<Coordinator>,
    consensus: Arc<TopologyConsensus>,
    permits: Semaphore,
    metrics: Metrics,
}

/// The number of a scan, the node that was asked, and its reply.
type ScanAnswer = (usize, NodeNum, Result<PeerReply, PeerError>);

#[derive(Default)]
struct ScansInFlight {
    scans: FuturesUnordered<BoxFuture<'static, ScanAnswer>>,
    /// When each scan times out.
    until: BTreeMap<usize, Instant>,
}

enum ScanArrival {
    Answer(ScanAnswer),
    Silence(usize),
    Deadline,
}

impl ScansInFlight {
    async fn arrival(&mut self, deadline: Instant) -> ScanArrival {
        let next_timeout = self
            .until
            .iter()
            .min_by_key(|(_, until)| **until)
            .map(|(number, until)| (*number, *until));
        let wake = next_timeout.map_or(deadline, |(_, until)| until.min(deadline));
        match (timeout_at(wake, self.scans.next()).await, next_timeout) {
            (Ok(Some(reply)), _) => {
                self.until.remove(&reply.0);
                ScanArrival::Answer(reply)
            }
            (Err(_), Some((number, until))) if until < deadline => {
                self.until.remove(&number);
                ScanArrival::Silence(number)
            }
            // No scan is open. This does not happen, as the state machine has then reported a
            // failure.
            (Ok(None) | Err(_), _) => ScanArrival::Deadline,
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
            permits: Semaphore::new(parts.options.memory.pages),
            metrics: Metrics::new(),
        }
    }

    /// Returns one page, read at `quorum`. A huge value ends its page and is left out, so that
    /// the caller can wait for memory before [`Self::complete`] reads it.
    ///
    /// # Errors
    /// A slot is unavailable and `partial` is false, or the deadline passes before any key is
    /// settled.
    pub async fn page(
        &self,
        request: ListRequest,
        deadline: Instant,
    ) -> Result<KeyPage, ListingFailure> {
        let began = Instant::now();
        let page = self.build(request, deadline).await;
        self.metrics.done(began.elapsed(), page.is_err());
        page
    }

    /// Reads the value that a page with values lacks, if any.
    ///
    /// # Errors
    /// The read has failed, and not because of damage.
    pub async fn complete(&self, page: &mut KeyPage, deadline: Instant) -> Result<(), Failure> {
        let Some(ListedKey { key, .. }) = page.items.pop_if(|item| item.lacks_huge_value()) else {
            return Ok(());
        };
        let (level, purpose) = (Level::Quorum, ReadPurpose::Value);
        let read =
            |deadline| self.coordinator.read(Get { key: key.clone(), level, deadline, purpose });
        let is_damaged = |(_, why): &(_, _)| *why == ReplyError::Refused(Refusal::Damaged);
        let outline = match self.coordinator.backpressure.read(read, deadline, || deadline).await {
            Ok(found) => {
                page.strict &= found.strict;
                page.covered &= self.coverage_of(&key, &found) >= Coverage::Covered;
                let Some(record) = found.record.filter(|_| found.live) else { return Ok(()) };
                Some(RecordInfo::of(&record, true))
            }
            Err(failure) if !failure.is_overloaded(0) && failure.failed.iter().any(is_damaged) => {
                None
            }
            Err(failure) => return Err(failure),
        };
        page.items.push(ListedKey { key, outline });
        Ok(())
    }

    async fn build(
        &self,
        request: ListRequest,
        deadline: Instant,
    ) -> Result<KeyPage, ListingFailure> {
        let failure = |kind| ListingFailure { kind, slots: SlotSet::NONE, failed: Vec::new() };
        // The semaphore is never closed.
        let Ok(Ok(_permit)) = timeout_at(deadline, self.permits.acquire()).await else {
            return Err(failure(FailureKind::Unavailable));
        };
        let ring = self.parts.routing.ring().ok_or_else(|| failure(FailureKind::NotReady))?;
        let mut epoch = ring.epoch();
        let mut machine = ListingMachine::new(
            request,
            self.parts.health.view(),
            ring,
            self.parts.clock.median_time().earlier,
        );
        let asking = |node| self.parts.health.reachability(node);
        let mut flight = ScansInFlight::default();
        let mut to_send = machine.start(&asking);
        loop {
            self.send(&mut flight, std::mem::take(&mut to_send), epoch, deadline);
            match machine.state() {
                ListingState::Met => return Ok(machine.into_page()),
                // At the deadline, the open scans fail with timeouts.
                ListingState::Failed if Instant::now() >= deadline => return settled_page(machine),
                ListingState::Failed => return Err(failed(&machine, FailureKind::Unavailable)),
                ListingState::Unsure(key) => {
                    to_send = machine.on_read(self.read(key, deadline).await);
                    continue;
                }
                ListingState::Waiting => {}
            }
            to_send = match flight.arrival(deadline).await {
                ScanArrival::Answer((_, node, Ok(PeerReply::WrongEpoch { epoch: theirs })))
                    if theirs > epoch =>
                {
                    if timeout_at(deadline, self.consensus.fetch_from(node)).await.is_err() {
                        return settled_page(machine);
                    }
                    let ring = self.parts.routing.ring().filter(|ring| ring.epoch() > epoch);
                    let ring = ring.ok_or_else(|| failed(&machine, FailureKind::NotReady))?;
                    epoch = ring.epoch();
                    flight = ScansInFlight::default();
                    machine.restart(ring, &asking)
                }
                ScanArrival::Answer((number, _, reply)) => {
                    let reply = match reply {
                        Ok(PeerReply::Scanned(page)) => Ok(page),
                        Ok(_) => Err("sent a reply of the wrong kind".to_owned()),
                        Err(error) => Err(error.to_string()),
                    };
                    machine.on_answer(number, reply, &asking)
                }
                ScanArrival::Silence(number) => machine.on_silence(number, &asking),
                ScanArrival::Deadline => return settled_page(machine),
            };
        }
    }

    fn send(
        &self,
        flight: &mut ScansInFlight,
        to_send: Vec<ScanToSend>,
        epoch: a3_types::Epoch,
        deadline: Instant,
    ) {
        for ScanToSend { number, to, scan } in to_send {
            let timeout = self.parts.health.timeout(to).max(TIMEOUT_MIN);
            flight.until.insert(number, Instant::now() + timeout);
            let reply = self.parts.peers.call(
                Destination::Member(to),
                PeerRequest::Scan { epoch, scan },
                deadline,
            );
            flight.scans.push(Box::pin(async move { (number, to, reply.await) }));
        }
    }

    /// Reads a key whose copy is damaged or left out. The read repairs it.
    async fn read(
        &self,
        key: Key,
        deadline: Instant,
    ) -> Result<(Option<RecordInfo>, Coverage), ()> {
        let get =
            Get { key: key.clone(), level: Level::Quorum, deadline, purpose: ReadPurpose::Value };
        let found = self.coordinator.read(get).await.map_err(|_| ())?;
        let coverage = self.coverage_of(&key, &found);
        Ok((found.record.map(|record| RecordInfo::of(&record, true)), coverage))
    }

    fn coverage_of(&self, key: &Key, found: &ReadResult) -> Coverage {
        let replied = |node| found.copies.iter().any(|(replica, _)| *replica == node);
        match self.parts.routing.ring() {
            _ if found.strict => Coverage::Strict,
            Some(ring) if ring.placement(ring.token(key).slot()).is_covered_by(replied) => {
                Coverage::Covered
            }
            _ => Coverage::Partial,
        }
    }
}

/// Returns the settled part of the page at the deadline, or a failure if there is none.
fn settled_page(machine: ListingMachine) -> Result<KeyPage, ListingFailure> {
    let failure =
        ListingFailure { slots: SlotSet::NONE, ..failed(&machine, FailureKind::TimedOut) };
    if machine.has_advanced() { Ok(machine.into_page()) } else { Err(failure) }
}

fn failed(machine: &ListingMachine, kind: FailureKind) -> ListingFailure {
    ListingFailure { kind, slots: machine.missing(), failed: machine.failed() }
}
