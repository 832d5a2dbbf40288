//! The line in which the creates of one key wait, as the clients of a lock do.
//!
//! The line only decides *when* a create is proposed. Paxos still decides whether it succeeds, so
//! no mistake here can give a lock two holders. That is why a line can live in the proposer's
//! memory, and rely on whatever that node has last heard about the key.
//!
//! A waiter is present while one of its calls is running at the proposer. Between two calls, it is
//! *expected* for a short time, and keeps its place. A turn that is not used lapses with that time.
//!
//! Invariants:
//! - At most one waiter has the turn.
//! - The turn goes to the waiter with the oldest ticket, and only while the key has no value.

use a3_types::{Hlc, Place, Record, Version};

/// Whether a waiter may propose its create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Turn,
    /// Another waiter comes first. If that one is only expected, its place lapses at this time.
    Behind {
        lapses_at_ms: Option<u64>,
    },
    /// The waiter is first, but the key has a value.
    Blocked {
        expires_at_ms: Option<u64>,
    },
}

#[derive(Debug)]
struct Waiter {
    place: Place,
    /// Copies of a request share a place, so it can have several calls.
    calls: usize,
    expected_until_ms: u64,
    has_turn: bool,
}

/// What the line knows about the key's newest record.
#[derive(Debug)]
struct KnownRecord {
    version: Version,
    is_value: bool,
    expires_at_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub struct Line {
    /// Sorted by ticket.
    waiters: Vec<Waiter>,
    newest: Option<KnownRecord>,
}

impl Line {
    pub fn on_call_started(&mut self, place: Place) {
        // A client whose wait has ended returns with its ticket, but in a new request.
        let is_same = |waiter: &&mut Waiter| {
            waiter.place.request == place.request
                || (waiter.calls == 0 && waiter.place.ticket == place.ticket)
        };
        if let Some(waiter) = self.waiters.iter_mut().find(is_same) {
            waiter.place.request = place.request;
            waiter.calls += 1;
            waiter.expected_until_ms = 0;
            return;
        }

        let index = self.waiters.partition_point(|waiter| waiter.place.ticket <= place.ticket);
        let waiter = Waiter { place, calls: 1, expected_until_ms: 0, has_turn: false };
        self.waiters.insert(index, waiter);
    }

    pub fn on_call_ended(&mut self, request: u64) {
        if let Some(waiter) = self.waiter(request) {
            waiter.calls -= 1;
        }
    }

    /// Keeps the waiter's place, and its turn, until its next call is due.
    pub fn expect(&mut self, request: u64, until_ms: u64) {
        if let Some(waiter) = self.waiter(request) {
            waiter.expected_until_ms = until_ms;
        }
    }

    /// Takes note of a record of the key, unless a newer one is known.
    pub fn on_record(&mut self, record: &Record) {
        if self.newest.as_ref().is_none_or(|newest| newest.version < record.version) {
            self.newest = Some(KnownRecord {
                version: record.version,
                is_value: !record.is_tombstone(),
                expires_at_ms: record.expires_at_ms(),
            });
        }
    }

    pub fn newest_version(&self) -> Option<Version> {
        self.newest.as_ref().map(|newest| newest.version)
    }

    /// Takes note of a quorum read, which began when `known_before` was the newest version. The
    /// read can find a lower one, as after the loss of a disk.
    pub fn on_quorum_read(&mut self, known_before: Option<Version>, record: Option<&Record>) {
        if self.newest_version() == known_before {
            self.newest = None;
        }
        if let Some(record) = record {
            self.on_record(record);
        }
    }

    /// Gives the turn to this waiter if it is due. `now_ms` is the time for places, and `median`
    /// the one by which values expire.
    pub fn try_turn(&mut self, request: u64, now_ms: u64, median: Hlc) -> Standing {
        self.remove_absent(now_ms);

        // A turn that is not in use yields to an older ticket. If it did not, waiters that return
        // too slowly could take the turn from each other forever.
        let in_use = self.waiters.iter().position(|waiter| waiter.has_turn && waiter.calls > 0);
        let index = in_use.unwrap_or(0);
        for waiter in self.waiters.iter_mut().skip(index + 1) {
            waiter.has_turn = false;
        }

        let Some(first) = self.waiters.get_mut(index) else { return Standing::Turn };
        if first.place.request != request {
            let lapses_at_ms = (first.calls == 0).then_some(first.expected_until_ms);
            return Standing::Behind { lapses_at_ms };
        }

        let value = self.newest.as_ref().filter(|newest| {
            newest.is_value && newest.expires_at_ms.is_none_or(|at| at > median.ms())
        });
        first.has_turn = value.is_none();
        value.map_or(Standing::Turn, |value| Standing::Blocked {
            expires_at_ms: value.expires_at_ms,
        })
    }

    /// Returns the requests whose standing may change next. The others need not check theirs.
    pub fn next_in_line(&self) -> impl Iterator<Item = u64> {
        let first_present = self.waiters.iter().find(|waiter| waiter.calls > 0);
        let with_turn = self.waiters.iter().find(|waiter| waiter.has_turn);
        first_present.into_iter().chain(with_turn).map(|waiter| waiter.place.request)
    }

    /// Removes the waiters that are neither present nor expected, and returns whether any remain.
    pub fn remove_absent(&mut self, now_ms: u64) -> bool {
        self.waiters.retain(|waiter| waiter.calls > 0 || waiter.expected_until_ms > now_ms);
        !self.waiters.is_empty()
    }

    fn waiter(&mut self, request: u64) -> Option<&mut Waiter> {
        self.waiters.iter_mut().find(|waiter| waiter.place.request == request)
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, Key, NodeNum, WriterId};

    use super::*;

    const BEHIND: Standing = Standing::Behind { lapses_at_ms: None };

    /// Each request's ticket is its number.
    fn line_of(requests: &[u64]) -> Line {
        let mut line = Line::default();
        for &request in requests {
            line.on_call_started(Place { ticket: Hlc(request), request, node: NodeNum(1) });
        }
        line
    }

    fn record(hlc: u64, content: Content) -> Record {
        let version = Version::plain(Hlc(hlc), WriterId(1));
        Record::new(&Key::new("lock").unwrap(), version, version.hlc, content)
    }

    #[test]
    fn turns_follow_the_tickets_rather_than_the_arrivals() {
        let mut line = line_of(&[3, 1, 2]);

        for request in 1..=3 {
            assert_eq!(line.try_turn(request + 1, 0, Hlc::ZERO), BEHIND);
            assert_eq!(line.try_turn(request, 0, Hlc::ZERO), Standing::Turn);
            line.on_call_ended(request);
        }
        assert!(!line.remove_absent(0));
    }

    #[test]
    fn unused_turn_holds_up_the_line_until_it_lapses() {
        let mut line = line_of(&[1, 2]);
        assert_eq!(line.try_turn(1, 0, Hlc::ZERO), Standing::Turn);
        line.expect(1, 100);
        line.on_call_ended(1);

        assert_eq!(line.try_turn(2, 99, Hlc::ZERO), Standing::Behind { lapses_at_ms: Some(100) });
        assert_eq!(line.try_turn(2, 100, Hlc::ZERO), Standing::Turn);
    }

    #[test]
    fn older_ticket_takes_over_a_turn_unless_it_is_in_use() {
        let place = |number| Place { ticket: Hlc(number), request: number, node: NodeNum(1) };
        let mut line = line_of(&[2]);
        assert_eq!(line.try_turn(2, 0, Hlc::ZERO), Standing::Turn);
        line.on_call_started(place(1));
        assert_eq!(line.try_turn(1, 0, Hlc::ZERO), BEHIND);

        line.expect(2, 100);
        line.on_call_ended(2);
        assert_eq!(line.try_turn(1, 0, Hlc::ZERO), Standing::Turn);

        line.on_call_started(place(2));
        assert_eq!(line.try_turn(2, 0, Hlc::ZERO), BEHIND);
    }

    #[test]
    fn new_request_with_the_same_ticket_takes_over_a_kept_place() {
        let mut line = line_of(&[1, 2]);
        line.expect(1, 100);
        line.on_call_ended(1);

        line.on_call_started(Place { ticket: Hlc(1), request: 7, node: NodeNum(2) });

        assert_eq!(line.try_turn(7, 0, Hlc::ZERO), Standing::Turn);
    }

    #[test]
    fn copies_of_a_request_share_the_first_place() {
        let mut line = line_of(&[1, 2]);
        line.on_call_started(Place { ticket: Hlc(3), request: 1, node: NodeNum(2) });
        line.on_call_ended(1);

        assert_eq!(line.try_turn(2, 0, Hlc::ZERO), BEHIND);
        assert_eq!(line.try_turn(1, 0, Hlc::ZERO), Standing::Turn);
    }

    #[test]
    fn value_blocks_the_line_until_it_expires_or_a_newer_tombstone_is_known() {
        let mut line = line_of(&[1]);
        let lock = |at| Content::Value { bytes: "".into(), content_type: None, expires_at_ms: at };

        line.on_record(&record(5, lock(Some(50))));
        line.on_record(&record(4, Content::Tombstone));
        let blocked = Standing::Blocked { expires_at_ms: Some(50) };
        assert_eq!(line.try_turn(1, 0, Hlc::from_ms(49)), blocked);
        assert_eq!(line.try_turn(1, 0, Hlc::from_ms(50)), Standing::Turn);

        line.on_record(&record(6, lock(None)));
        assert_eq!(line.try_turn(1, 0, Hlc::ZERO), Standing::Blocked { expires_at_ms: None });
        line.on_quorum_read(None, None);
        assert_eq!(line.try_turn(1, 0, Hlc::ZERO), Standing::Blocked { expires_at_ms: None });
        line.on_quorum_read(line.newest_version(), None);
        assert_eq!(line.try_turn(1, 0, Hlc::ZERO), Standing::Turn);
    }
}
