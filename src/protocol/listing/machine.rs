//! The listing state machine: merges the replies of many replicas into one page.
//!
//! It picks as few nodes as possible that form a majority for every slot, and sends each of these
//! *sources* one scan for all of its slots. It then *walks* through their keys in order, taking the
//! newest copy of each. Whenever a source runs out of buffered keys, the walk pauses and requests
//! more, so the page never has gaps.
//!
//! Invariants:
//! - Keys are in the range's order. At `quorum`, each live key that a majority of its group has when
//!   the walk passes it is listed once.
//! - A partial page names every slot that the walk has skipped, even under an earlier topology.
//! - A common prefix is listed if the newest copy of one of its keys is live.
//! - A damaged copy does not count. The key is read at quorum ([`ListingState::Unsure`]), which
//!   repairs the copy. If the read fails or finds no record, the key is listed as damaged.
//!
//! After a long run of tombstones, replicas are allowed to omit further ones. A live key that is
//! missing from such a reply may have been deleted, so it is also read at quorum. A lagging replica
//! would cause many such reads, so omission stops once the walk sees a live copy of a deleted key.
//!
//! A listing performs no other read repair, so an unacknowledged write may appear in one listing
//! and be missing from the next.

use std::sync::Arc;

use a3_types::limits::{LISTING_BYTES_MAX, LISTING_ROWS_MAX};
use a3_types::{
    Hlc, Key, KeyRange, Level, NodeNum, RecordInfo, ReplyError, ScanPage, ScanRequest, Slot,
    SlotSet,
};
use bytes::Bytes;

use super::common_prefix;
use super::sources::ScanSources;
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::ReachabilityFn;
use crate::topology::ring::Ring;

/// Once this many deleted keys have been skipped for one page, replicas may omit tombstones from
/// their replies.
const OMIT_TOMBSTONES_THRESHOLD: usize = 1_000;
/// The maximum number of quorum reads per page for checking whether a key was deleted.
const TOMBSTONE_CHECKS_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListRequest {
    pub prefix: Bytes,
    /// Empty means no delimiter.
    pub delimiter: Bytes,
    /// The keys that earlier pages have not covered.
    pub range: KeyRange,
    /// The maximum number of keys and common prefixes, at least 1.
    pub limit: usize,
    /// Whether to return the values along with the keys.
    pub values: bool,
    /// Whether to skip unavailable slots instead of failing the listing.
    pub partial: bool,
    /// Either `quorum` or `one`.
    pub level: Level,
}

/// A scan request that the driver must send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanToSend {
    /// Identifies the source. The driver passes it back along with the reply.
    pub number: usize,
    pub to: NodeNum,
    pub scan: ScanRequest,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListingState {
    Waiting,
    /// A copy of this key is damaged or may have been omitted. Read the key at the listing's level,
    /// then call [`ListingMachine::on_read`].
    Unsure(Key),
    /// The page is complete.
    Complete,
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
    /// Whether the value was too large to include. In a listing with values, this ends the page.
    pub fn is_huge_value_omitted(&self) -> bool {
        self.outline.as_ref().is_some_and(RecordInfo::is_huge_value_omitted)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    pub items: Vec<ListedKey>,
    pub common_prefixes: Vec<Bytes>,
    /// The position at which the next page starts; `None` on the last page.
    pub next: Option<Bytes>,
    /// Whether a majority of the home replicas replied for every listed slot.
    pub strict: bool,
    /// The slots that were unavailable for all or part of the page, which may lack their keys.
    pub missing: SlotSet,
}

impl KeyPage {
    /// Whether a page that was listed at `level` is guaranteed to reflect every acknowledged write,
    /// except those at `one`.
    pub fn is_covered(&self, level: Level) -> bool {
        self.strict || level != Level::One
    }
}

/// A key that needs a quorum read before the walk can continue.
#[derive(Debug)]
struct UnresolvedKey {
    key: Key,
    /// True if a copy is damaged, and false if a source may have omitted the key's tombstone.
    is_damaged: bool,
    /// The sources whose scan skipped the remaining keys that share this key's common prefix.
    sources_that_skipped_prefix: Vec<usize>,
}

/// The merged copies of one key from all sources.
#[derive(Default)]
struct KeyCopies {
    newest: Option<RecordInfo>,
    any_live: bool,
    any_damaged: bool,
    sources_that_skipped_prefix: Vec<usize>,
}

/// Assembles one page of a listing.
#[derive(Debug)]
pub struct ListingMachine {
    ring: Arc<Ring>,
    now: Hlc,
    request: ListRequest,
    /// The part of the requested range that has the requested prefix.
    range: KeyRange,
    sources: ScanSources,
    /// The next position to process, or `None` once all keys have been processed.
    position: Option<Bytes>,
    unresolved_key: Option<UnresolvedKey>,
    items: Vec<ListedKey>,
    common_prefixes: Vec<Bytes>,
    keys_examined: usize,
    /// Whether a replica had a live copy of a deleted key.
    has_seen_stale_copy: bool,
    /// How many more quorum reads this page may use to check for deleted keys.
    tombstone_checks_left: usize,
    /// Whether all single-key reads, and all scans before a topology change, were strict. The current
    /// scans are tracked separately, in `sources`.
    was_strict: bool,
    /// The slots that the walk skipped before a topology change. They may be available by now, but
    /// the walk does not go back for their keys.
    skipped_slots: SlotSet,
    bytes: usize,
}

impl ListingMachine {
    pub fn new(
        request: ListRequest,
        health_view: Arc<ClusterHealthView>,
        ring: Arc<Ring>,
        now: Hlc,
    ) -> Self {
        let range = request.range.within(&request.prefix);
        let position = Some(range.start()).filter(|start| !range.ends_at(start));

        Self {
            ring,
            now,
            sources: ScanSources::new(request.level, range.direction, health_view),
            request,
            range,
            position,
            unresolved_key: None,
            items: Vec::new(),
            common_prefixes: Vec::new(),
            keys_examined: 0,
            has_seen_stale_copy: false,
            tombstone_checks_left: TOMBSTONE_CHECKS_MAX,
            was_strict: true,
            skipped_slots: SlotSet::NONE,
            bytes: 0,
        }
    }

    pub fn start(&mut self, reachability: ReachabilityFn<'_>) -> Vec<ScanToSend> {
        let Some(position) = self.position.clone() else { return Vec::new() };
        self.sources.assign_all_slots(&self.ring, &position, reachability);
        self.process_keys();
        self.next_requests()
    }

    /// Continues under a new topology, keeping the keys listed so far and requesting the rest
    /// again.
    pub fn restart(
        &mut self,
        ring: Arc<Ring>,
        reachability: ReachabilityFn<'_>,
    ) -> Vec<ScanToSend> {
        if self.has_advanced() {
            self.was_strict &= self.sources.is_strict();
            self.skipped_slots = self.missing_slots();
        }

        self.ring = ring;
        let health_view = self.sources.health_view();
        self.sources = ScanSources::new(self.request.level, self.range.direction, health_view);
        self.unresolved_key = None;
        self.start(reachability)
    }

    /// Handles a source's reply to a scan, or its failure.
    pub fn on_reply(
        &mut self,
        number: usize,
        reply: Result<ScanPage, ReplyError>,
        reachability: ReachabilityFn<'_>,
    ) -> Vec<ScanToSend> {
        let Some(position) = self.position.clone() else { return Vec::new() };
        let Some(source) = self.sources.get_mut(number).filter(|source| source.awaits_reply) else {
            return Vec::new();
        };

        match reply {
            Ok(page) => {
                let doubtful = page.doubtful;
                self.sources.on_page(number, page, &self.ring, &position);
                if !doubtful.is_empty() {
                    let reason = ReplyError::Other("these slots contain damaged rows".into());
                    self.sources.replace_failed_source(
                        number,
                        doubtful,
                        reason,
                        &self.ring,
                        &position,
                        reachability,
                    );
                }
            }
            Err(reason) => {
                source.awaits_reply = false;
                let slots = source.slots;
                self.sources.replace_failed_source(
                    number,
                    slots,
                    reason,
                    &self.ring,
                    &position,
                    reachability,
                );
            }
        }

        self.sources.use_spares(&self.ring);
        self.process_keys();
        self.next_requests()
    }

    /// Handles a source that has timed out by asking other nodes instead. If there are none, the
    /// listing waits for that source, or for the late reply of one that it has replaced earlier.
    pub fn on_source_timeout(
        &mut self,
        number: usize,
        reachability: ReachabilityFn<'_>,
    ) -> Vec<ScanToSend> {
        let Some(position) = self.position.clone() else { return Vec::new() };
        let Some(source) = self.sources.get(number).filter(|source| source.awaits_reply) else {
            return Vec::new();
        };

        let slots = source.slots;
        self.sources.replace_failed_source(
            number,
            slots,
            ReplyError::NoReply,
            &self.ring,
            &position,
            reachability,
        );
        self.sources.use_spares(&self.ring);
        self.process_keys();
        self.next_requests()
    }

    /// Handles the read that [`ListingState::Unsure`] asked for: its record, and whether it was strict.
    pub fn on_read(&mut self, result: Result<(Option<RecordInfo>, bool), ()>) -> Vec<ScanToSend> {
        let Some(unsure_key) =
            self.unresolved_key.take_if(|unsure_key| unsure_key.is_damaged || result.is_ok())
        else {
            // The read failed, so we cannot tell whether the key was deleted. End the page before
            // this key.
            self.tombstone_checks_left = 0;
            return Vec::new();
        };
        if !unsure_key.is_damaged {
            self.tombstone_checks_left = self.tombstone_checks_left.saturating_sub(1);
        }

        match result {
            // A replica knows that the key should have a record, so finding none is a loss.
            Ok((None, _)) if unsure_key.is_damaged => self.add_to_page(unsure_key.key, None),
            Ok((mut newest, is_strict)) => {
                if !self.request.values
                    && let Some(record) = &mut newest
                {
                    record.value = None;
                }
                self.was_strict &= is_strict;
                self.list_if_live(unsure_key.key, newest, &unsure_key.sources_that_skipped_prefix);
            }
            Err(()) => self.add_to_page(unsure_key.key, None),
        }

        self.process_keys();
        self.next_requests()
    }

    pub fn state(&self) -> ListingState {
        match &self.unresolved_key {
            _ if self.is_failed() => ListingState::Failed,
            Some(unsure_key) if !unsure_key.is_damaged && self.tombstone_checks_left == 0 => {
                ListingState::Complete
            }
            Some(unsure_key) => ListingState::Unsure(unsure_key.key.clone()),
            None if self.position.is_none() || self.is_full() => ListingState::Complete,
            None => ListingState::Waiting,
        }
    }

    /// Whether the listing has moved past its start position. If so, it can return a short page,
    /// and the client still makes progress.
    pub fn has_advanced(&self) -> bool {
        self.position.as_ref().is_none_or(|position| *position != self.range.start())
    }

    /// Returns the slots that are unavailable, or that the walk has skipped.
    pub fn missing_slots(&self) -> SlotSet {
        self.skipped_slots.iter().chain(self.sources.missing_slots().iter()).collect()
    }

    /// Returns each node whose scan failed, and why.
    pub fn failures(&self) -> Vec<(NodeNum, ReplyError)> {
        self.sources.failures()
    }

    /// Returns the page of keys that have been listed so far.
    pub fn into_page(self) -> KeyPage {
        let strict = self.was_strict && self.sources.is_strict();
        let is_exhausted = self
            .sources
            .active_sources()
            .all(|source| source.next_position.is_none() && source.entries.is_empty());
        let is_last_page = is_exhausted && !self.is_failed() && self.unresolved_key.is_none();

        KeyPage {
            strict,
            missing: if self.request.partial { self.missing_slots() } else { SlotSet::NONE },
            next: if is_last_page { None } else { self.position },
            items: self.items,
            common_prefixes: self.common_prefixes,
        }
    }

    // ----------------------------------------------------------------------------------- internals

    /// Whether a required slot is unavailable. The keys listed so far remain valid.
    fn is_failed(&self) -> bool {
        !self.request.partial && !self.sources.missing_slots().is_empty()
    }

    fn listed_count(&self) -> usize {
        self.items.len() + self.common_prefixes.len()
    }

    fn is_full(&self) -> bool {
        self.listed_count() >= self.request.limit
            || self.keys_examined >= LISTING_ROWS_MAX
            || self.bytes >= LISTING_BYTES_MAX
            || (self.request.values
                && self.items.last().is_some_and(ListedKey::is_huge_value_omitted))
    }

    /// Processes keys in order until the page is full or more input is needed.
    fn process_keys(&mut self) {
        while self.unresolved_key.is_none()
            && !self.is_full()
            && self.position.is_some()
            && !self.is_failed()
        {
            // Every source has returned all of its keys up to `bound`.
            let direction = self.range.direction;
            let sources = || self.sources.active_sources();
            let bounds = sources().filter_map(|source| source.next_position.as_ref());
            let bound = bounds.min_by(|a, b| direction.order(a, b));
            let heads = sources().filter_map(|source| Some(&source.entries.front()?.key));
            let next_key = heads.min_by(|a, b| direction.order(a.as_bytes(), b.as_bytes()));

            if let Some(key) = next_key
                && self.range.contains(key)
                && bound.is_none_or(|bound| !direction.is_ahead(key, bound))
            {
                self.process_key(key.clone());
                continue;
            }

            // All buffered keys up to the bound have been processed. If there is no bound, the
            // sources have no more keys and the listing is complete.
            if self.position.as_ref() != bound {
                self.advance(bound.cloned());
            }
            return;
        }
    }

    /// Merges the copies of a key, and lists the key if the newest copy is live. If the copies are
    /// inconclusive, the listing pauses until the key has been read at quorum.
    fn process_key(&mut self, key: Key) {
        let may_be_deleted =
            self.sources.active_sources().any(|source| source.may_have_omitted(&key, &self.ring));
        let KeyCopies {
            newest,
            any_live,
            any_damaged,
            sources_that_skipped_prefix: skipping_sources,
        } = self.pop_copies(&key);
        let is_live = newest.as_ref().is_some_and(|newest| newest.is_live(self.now));

        self.keys_examined += 1;
        self.has_seen_stale_copy |= any_live && !is_live;

        if any_damaged || (is_live && may_be_deleted) {
            self.unresolved_key = Some(UnresolvedKey {
                key,
                is_damaged: any_damaged,
                sources_that_skipped_prefix: skipping_sources,
            });
        } else {
            self.list_if_live(key, newest, &skipping_sources);
        }
    }

    /// Removes the key from the front of every source's buffer, and merges its copies.
    fn pop_copies(&mut self, key: &Key) -> KeyCopies {
        let mut copies = KeyCopies::default();
        for (number, source) in self.sources.active_sources_mut() {
            if source.entries.front().is_none_or(|entry| entry.key != *key) {
                continue;
            }
            let Some(entry) = source.entries.pop_front() else { continue };
            if entry.skips {
                copies.sources_that_skipped_prefix.push(number);
            }

            let Some(copy) = entry.copy else {
                copies.any_damaged = true;
                continue;
            };
            copies.any_live |= copy.is_live(self.now);
            if copies.newest.as_ref().is_none_or(|newest| copy.supersedes(newest)) {
                copies.newest = Some(copy);
            }
        }
        copies
    }

    /// Lists the key if its newest copy is live, and moves past it either way.
    fn list_if_live(&mut self, key: Key, newest: Option<RecordInfo>, skipping_sources: &[usize]) {
        if newest.as_ref().is_some_and(|record| record.is_live(self.now)) {
            self.add_to_page(key, newest);
            return;
        }

        // These sources believed that the key was live, and so skipped the other keys with the same
        // common prefix. The key has in fact been deleted, so we need the skipped keys to tell
        // whether that prefix should be listed.
        for number in skipping_sources {
            if let Some(source) = self.sources.get_mut(*number) {
                source.rescan_after(&key);
            }
        }
        self.advance(Some(self.range.direction.past_key(&key)));
    }

    /// Adds the key or its common prefix to the page. `outline` is `None` if the key's record could
    /// not be read.
    fn add_to_page(&mut self, key: Key, outline: Option<RecordInfo>) {
        match common_prefix(&self.request.prefix, &self.request.delimiter, &key) {
            Some(common) => {
                self.bytes += common.len();
                self.common_prefixes.push(Bytes::copy_from_slice(common));
                self.advance(self.range.direction.past_prefix(common));
            }
            None => {
                let next = self.range.direction.past_key(&key);
                self.bytes +=
                    key.as_bytes().len() + outline.as_ref().map_or(0, RecordInfo::message_bytes);
                self.items.push(ListedKey { key, outline });
                self.advance(Some(next));
            }
        }
    }

    fn advance(&mut self, position: Option<Bytes>) {
        self.position = position.filter(|position| !self.range.ends_at(position));
        self.sources.advance(self.position.as_ref());
    }

    /// Returns a scan for each source that has run out of buffered keys.
    fn next_requests(&mut self) -> Vec<ScanToSend> {
        if self.state() != ListingState::Waiting {
            return Vec::new();
        }

        let remaining = self.request.limit - self.listed_count();
        let deleted = self.keys_examined.saturating_sub(self.listed_count());
        let omits_tombstones = deleted >= OMIT_TOMBSTONES_THRESHOLD && !self.has_seen_stale_copy;

        // A home replica that is scanned before the fallback replies would have to be scanned again.
        let postponed_slots = self.sources.slots_awaiting_fallback();

        let request = &self.request;
        let mut scans = Vec::new();
        for (number, source) in self.sources.active_sources_mut() {
            if source.awaits_reply
                || !source.entries.is_empty()
                || source.is_home_for(postponed_slots)
            {
                continue;
            }
            let Some(position) = source.next_position.clone() else { continue };

            let scan = ScanRequest {
                slots: source.slots,
                prefix: request.prefix.clone(),
                range: self.range.rest_at(position),
                delimiter: request.delimiter.clone(),
                samples: source.keys_per_prefix,
                limit: scan_limit(remaining, &source.slots, !request.delimiter.is_empty()),
                values: request.values,
                omits_huge: true,
                now: self.now,
                omits_tombstones,
            };
            source.awaits_reply = true;
            scans.push(ScanToSend { number, to: source.role.node(), scan });
        }
        scans
    }
}

/// Estimates how many of the `remaining` entries will come from these slots, with enough headroom
/// that most pages need only one scan per source.
fn scan_limit(remaining: usize, slots: &SlotSet, has_delimiter: bool) -> u32 {
    // Keys are spread evenly over the slots, but a common prefix can appear in all of them.
    let expected = if has_delimiter { remaining } else { remaining * slots.count() / Slot::COUNT };
    let limit = expected + expected / 8 + 8;
    limit.min(remaining) as u32
}
