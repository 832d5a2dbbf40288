//! The listing state machine: merges the replies of many replicas into one page.
//!
//! It asks as few nodes as possible for a majority of every slot, each of them once for all its
//! slots. Then it walks through their keys in order, and the newest copy of each key counts. The
//! walk stops where the known keys of any node end, so the page is complete up to its end. Such a
//! node is asked for more keys.
//!
//! Invariants:
//! - Keys are in ascending order. Each live key that a majority has when the walk passes it is
//!   listed once.
//! - A common prefix is listed if the newest copy of one of its keys is live.
//! - A damaged copy does not count. The key is read at quorum ([`ListingState::Unsure`]), which
//!   repairs the copy. If the read fails, the page has the key without its record.
//!
//! Behind many tombstones, replicas leave out further ones. A key that is live on one replica and
//! missing on such a one is read at quorum, too. If a replica lags, that would be many reads. So
//! nothing is left out once the walk has seen a deleted key that a replica still has.
//!
//! A listing repairs nothing else: an unacknowledged write may be on one page and not on the next.

use std::sync::Arc;

use a3_types::limits::{LISTING_BYTES_MAX, LISTING_ROWS_MAX};
use a3_types::{Hlc, Key, NodeNum, RecordInfo, ScanPage, ScanRequest, Slot, SlotSet};
use bytes::Bytes;

use super::sources::ScanSources;
use super::{Coverage, behind, common, prefix_end};
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::ReachabilityOf;
use crate::topology::ring::Ring;

/// After so many deleted keys on a page, replicas may leave out tombstones.
const DELETED_BEFORE_OMITTING: usize = 1_000;
/// The tombstones of each slot that a scan may leave out at first. A replica reads them even if the
/// page ends sooner, so the number grows only with the scans of a page.
const OMITTED_FIRST: u32 = 16;
/// A page ends after so many reads of keys whose tombstones may have been left out.
const CHECKS_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListRequest {
    pub prefix: Bytes,
    /// Empty means no delimiter.
    pub delimiter: Bytes,
    /// The position at which the page starts.
    pub from: Bytes,
    /// The maximum number of keys and common prefixes, at least 1.
    pub limit: usize,
    pub values: bool,
    /// Whether to continue without unavailable slots.
    pub partial: bool,
}

/// A scan request that the driver must send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanToSend {
    /// The number of the source. The driver passes it to the state machine with the reply.
    pub number: usize,
    pub to: NodeNum,
    pub scan: ScanRequest,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListingState {
    Waiting,
    /// A copy of this key is damaged or left out. Read the key at quorum, then call
    /// [`ListingMachine::on_read`].
    Unsure(Key),
    /// The page is complete.
    Met,
    /// Some slots are unavailable.
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedKey {
    pub key: Key,
    /// `None` if a copy is damaged and the key could not be read.
    pub outline: Option<RecordInfo>,
}

impl ListedKey {
    /// In a listing with values, such a key is the last one of its page.
    pub fn lacks_huge_value(&self) -> bool {
        self.outline.as_ref().is_some_and(RecordInfo::lacks_huge_value)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    pub items: Vec<ListedKey>,
    pub common_prefixes: Vec<Bytes>,
    /// The position at which the next page starts; `None` on the last page.
    pub next: Option<Bytes>,
    /// Whether only home replicas were counted.
    pub strict: bool,
    /// Whether the page has every strict write, even if fallbacks were counted.
    pub covered: bool,
    /// The unavailable slots. Their keys are not on the page.
    pub missing: SlotSet,
}

/// A key that must be read, and the sources that skipped keys after it.
#[derive(Debug)]
struct UnsureKey {
    key: Key,
    /// Otherwise a source may have left out its tombstone.
    is_damaged: bool,
    skippers: Vec<usize>,
}

/// The state of one page.
#[derive(Debug)]
pub struct ListingMachine {
    ring: Arc<Ring>,
    now: Hlc,
    request: ListRequest,
    sources: ScanSources,
    /// The position of the walk; `None` at the end.
    at: Option<Bytes>,
    unsure: Option<UnsureKey>,
    items: Vec<ListedKey>,
    common_prefixes: Vec<Bytes>,
    examined: usize,
    /// Whether a replica had a live copy of a deleted key.
    has_seen_lag: bool,
    /// The reads of keys that are left for this page. Without any, it ends before an unsure key.
    checks_left: usize,
    /// The weakest coverage of any read, or of any scan under an earlier topology.
    coverage: Coverage,
    bytes: usize,
}

impl ListingMachine {
    pub fn new(
        request: ListRequest,
        health_view: Arc<ClusterHealthView>,
        ring: Arc<Ring>,
        now: Hlc,
    ) -> Self {
        let at = Some(request.from.clone().max(request.prefix.clone()));
        let at = at.filter(|at| prefix_end(&request.prefix).is_none_or(|end| *at < end));
        Self {
            ring,
            now,
            request,
            sources: ScanSources::new(health_view),
            at,
            unsure: None,
            items: Vec::new(),
            common_prefixes: Vec::new(),
            examined: 0,
            has_seen_lag: false,
            checks_left: CHECKS_MAX,
            coverage: Coverage::Strict,
            bytes: 0,
        }
    }

    pub fn start(&mut self, reachability: ReachabilityOf<'_>) -> Vec<ScanToSend> {
        let Some(at) = self.at.clone() else { return Vec::new() };
        self.sources.begin(&self.ring, &at, reachability);
        self.walk();
        self.next_requests()
    }

    /// Continues under a new topology. Finished keys stay, and the rest is requested again.
    pub fn restart(
        &mut self,
        ring: Arc<Ring>,
        reachability: ReachabilityOf<'_>,
    ) -> Vec<ScanToSend> {
        if self.has_advanced() {
            self.coverage = self.coverage.min(self.sources.coverage());
        }
        (self.ring, self.sources, self.unsure) =
            (ring, ScanSources::new(self.sources.health_view()), None);
        self.start(reachability)
    }

    /// Handles the reply to a scan, or the reason why there is none.
    pub fn on_answer(
        &mut self,
        number: usize,
        reply: Result<ScanPage, String>,
        reachability: ReachabilityOf<'_>,
    ) -> Vec<ScanToSend> {
        let Some(at) = self.at.clone() else { return Vec::new() };
        let Some(source) = self.sources.get_mut(number).filter(|source| source.pending) else {
            return Vec::new();
        };
        match reply {
            Ok(page) => {
                let doubtful = page.doubtful;
                source.take(page, &self.ring, &at);
                if !doubtful.is_empty() {
                    let why = ("rows of these slots are damaged", false);
                    self.sources.fail(number, doubtful, why, (&self.ring, &at, reachability));
                }
            }
            Err(why) => {
                source.pending = false;
                let slots = source.slots;
                self.sources.fail(number, slots, (&why, false), (&self.ring, &at, reachability));
            }
        }
        self.walk();
        self.next_requests()
    }

    /// Handles the timeout of a source: other nodes are asked in its place. If there are none, the
    /// state machine waits for this source.
    pub fn on_silence(
        &mut self,
        number: usize,
        reachability: ReachabilityOf<'_>,
    ) -> Vec<ScanToSend> {
        let Some(at) = self.at.clone() else { return Vec::new() };
        let Some(source) = self.sources.get(number).filter(|source| source.pending) else {
            return Vec::new();
        };
        let slots = source.slots;
        self.sources.fail(number, slots, ("no reply yet", true), (&self.ring, &at, reachability));
        self.walk();
        self.next_requests()
    }

    /// Handles the quorum read of an unsure key: its record, and the coverage of the read. `Err`
    /// if the read failed.
    pub fn on_read(
        &mut self,
        found: Result<(Option<RecordInfo>, Coverage), ()>,
    ) -> Vec<ScanToSend> {
        let Some(unsure) = self.unsure.take_if(|unsure| unsure.is_damaged || found.is_ok()) else {
            self.checks_left = 0;
            return Vec::new();
        };
        let (UnsureKey { key, skippers, is_damaged }, values) = (unsure, self.request.values);
        self.checks_left = self.checks_left.saturating_sub(usize::from(!is_damaged));
        let as_asked =
            |info: RecordInfo| RecordInfo { value: info.value.filter(|_| values), ..info };
        match found {
            Ok((newest, coverage)) => {
                self.coverage = self.coverage.min(coverage);
                self.settle(key, newest.map(as_asked).map(Some), &skippers);
            }
            Err(()) => self.settle(key, Some(None), &skippers),
        }
        self.walk();
        self.next_requests()
    }

    pub fn state(&self) -> ListingState {
        match &self.unsure {
            _ if self.is_failed() => ListingState::Failed,
            Some(unsure) if !unsure.is_damaged && self.checks_left == 0 => ListingState::Met,
            Some(unsure) => ListingState::Unsure(unsure.key.clone()),
            None if self.at.is_none() || self.is_full() => ListingState::Met,
            None => ListingState::Waiting,
        }
    }

    /// Whether the walk has moved from its start. If so, the listing can return a short page.
    pub fn has_advanced(&self) -> bool {
        self.at
            .as_ref()
            .is_none_or(|at| *at > self.request.from.clone().max(self.request.prefix.clone()))
    }

    pub fn missing(&self) -> SlotSet {
        self.sources.missing()
    }

    /// Returns the nodes that did not reply, with the reasons.
    pub fn failed(&self) -> Vec<(NodeNum, String)> {
        self.sources.failed()
    }

    /// Returns the page up to the position of the walk.
    pub fn into_page(self) -> KeyPage {
        let coverage = self.coverage.min(self.sources.coverage());
        let is_complete =
            self.sources.live().all(|source| source.next.is_none() && source.entries.is_empty());
        let is_complete = is_complete && !self.is_failed();
        KeyPage {
            strict: coverage == Coverage::Strict,
            covered: coverage >= Coverage::Covered,
            missing: if self.request.partial { self.sources.missing() } else { SlotSet::NONE },
            next: self.at.filter(|_| !is_complete || self.unsure.is_some()),
            items: self.items,
            common_prefixes: self.common_prefixes,
        }
    }

    // ----------------------------------------------------------------------------------- internals

    /// Whether required slots are unavailable. The page keeps its keys, but gets no more.
    fn is_failed(&self) -> bool {
        !self.request.partial && !self.sources.missing().is_empty()
    }

    fn listed_count(&self) -> usize {
        self.items.len() + self.common_prefixes.len()
    }

    fn is_full(&self) -> bool {
        self.listed_count() >= self.request.limit
            || self.examined >= LISTING_ROWS_MAX
            || self.bytes >= LISTING_BYTES_MAX
            || self.request.values && self.items.last().is_some_and(ListedKey::lacks_huge_value)
    }

    /// Walks as far as the keys of all sources are known.
    fn walk(&mut self) {
        while self.unsure.is_none() && !self.is_full() && self.at.is_some() && !self.is_failed() {
            let bound = self.sources.live().filter_map(|source| source.next.clone()).min();
            let head = self
                .sources
                .live()
                .filter_map(|source| source.entries.front())
                .map(|entry| &entry.key)
                .min();
            match (head.cloned(), bound) {
                (Some(key), bound)
                    if bound.as_ref().is_none_or(|bound| key.as_bytes() < &bound[..]) =>
                {
                    self.take(key)
                }
                (_, Some(bound)) => {
                    if self.at.as_ref().is_none_or(|at| *at < bound) {
                        self.advance(Some(bound));
                    }
                    return;
                }
                (_, None) => return self.advance(None),
            }
        }
    }

    /// Processes the next key: its newest copy counts.
    fn take(&mut self, key: Key) {
        let (mut newest, mut damaged, mut skippers) = (None::<RecordInfo>, false, Vec::new());
        let may_be_hidden = self.sources.live().any(|source| source.may_hide(&key, &self.ring));
        let mut has_live_copy = false;
        for (number, source) in self.sources.live_mut() {
            if source.entries.front().is_none_or(|entry| entry.key != key) {
                continue;
            }
            let Some(entry) = source.entries.pop_front() else { continue };
            if entry.skips {
                skippers.push(number);
            }
            has_live_copy |= entry.copy.as_ref().is_some_and(|copy| copy.is_live(self.now));
            match entry.copy {
                None => damaged = true,
                Some(copy) if newest.as_ref().is_none_or(|newest| copy.supersedes(newest)) => {
                    newest = Some(copy)
                }
                Some(_) => {}
            }
        }
        self.examined += 1;
        let is_live = newest.as_ref().is_some_and(|newest| newest.is_live(self.now));
        self.has_seen_lag |= has_live_copy && !is_live;
        if damaged || is_live && may_be_hidden {
            self.unsure = Some(UnsureKey { key, is_damaged: damaged, skippers });
        } else {
            self.settle(key, newest.map(Some), &skippers);
        }
    }

    /// Puts the key on the page if it is live. `found` is `None` if there is no record, and
    /// `Some(None)` if the record could not be read.
    fn settle(&mut self, key: Key, found: Option<Option<RecordInfo>>, skippers: &[usize]) {
        let next = behind(&key);
        let live =
            found.filter(|found| found.as_ref().is_none_or(|outline| outline.is_live(self.now)));
        let Some(outline) = live else {
            // These sources skipped the rest of the common prefix, because their copies of the key
            // are live.
            for number in skippers {
                if let Some(source) = self.sources.get_mut(*number) {
                    source.unskip(&key);
                }
            }
            return self.advance(Some(next));
        };
        match common(&self.request.prefix, &self.request.delimiter, &key) {
            Some(common) => {
                self.bytes += common.len();
                self.common_prefixes.push(Bytes::copy_from_slice(common));
                self.advance(prefix_end(common));
            }
            None => {
                self.bytes += key.as_bytes().len() + outline.as_ref().map_or(0, RecordInfo::weight);
                self.items.push(ListedKey { key, outline });
                self.advance(Some(next));
            }
        }
    }

    fn advance(&mut self, at: Option<Bytes>) {
        let end = prefix_end(&self.request.prefix);
        self.at = at.filter(|at| end.as_ref().is_none_or(|end| at < end));
        for (_, source) in self.sources.live_mut() {
            source.advance(self.at.as_ref());
        }
    }

    /// Returns scans for the sources that have no known keys left.
    fn next_requests(&mut self) -> Vec<ScanToSend> {
        if self.state() != ListingState::Waiting {
            return Vec::new();
        }
        let left = self.request.limit - self.listed_count();
        let deleted = self.examined.saturating_sub(self.listed_count());
        let omits_tombstones = deleted >= DELETED_BEFORE_OMITTING && !self.has_seen_lag;
        let Self { request, now, sources, .. } = self;
        let due =
            |source: &super::sources::ScanSource| !source.pending && source.entries.is_empty();
        let requests =
            sources.live_mut().filter(|(_, source)| due(source)).filter_map(|(number, source)| {
                source.omitted_max = match omits_tombstones {
                    true => source.omitted_max.saturating_mul(8).max(OMITTED_FIRST),
                    false => 0,
                };
                let scan = ScanRequest {
                    slots: source.slots,
                    prefix: request.prefix.clone(),
                    from: source.next.clone()?,
                    delimiter: request.delimiter.clone(),
                    samples: source.samples,
                    limit: share(left, &source.slots, !request.delimiter.is_empty()),
                    values: request.values,
                    omits_huge: true,
                    now: *now,
                    omitted_max: source.omitted_max,
                };
                source.pending = true;
                Some(ScanToSend { number, to: source.node, scan })
            });
        requests.collect()
    }
}

/// Estimates how many of the `left` entries a source of these slots has. Keys are spread evenly
/// over slots, but common prefixes are in all slots. The result is slightly higher, so that most
/// pages need one reply from each source.
fn share(left: usize, slots: &SlotSet, all: bool) -> u32 {
    let even = if all { left } else { left * slots.count() / Slot::COUNT };
    let limit = even + even / 8 + 8;
    limit.min(left) as u32
}
