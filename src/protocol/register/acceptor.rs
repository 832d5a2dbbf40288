//! The Paxos acceptor: the two rules that each replica of a key follows.
//!
//! A proposer numbers each attempt with a unique *ballot*. In [`prepare`], the acceptor promises to
//! reject all lower ballots, and its reply includes the state that it accepted last. In [`accept`],
//! it takes a new state unless it has promised a higher ballot in the meantime.
//!
//! A state is *chosen* once a majority has accepted it. Any two majorities share an acceptor, so a
//! later proposer either learns of that state or prevents it from being chosen.
//!
//! ```
//! # use a3_protocol::register::{accept, prepare};
//! # use a3_types::{Ballot, Hlc, WriterId};
//! let zero = Ballot::default();
//! let floor = zero; // Nothing has been purged.
//! let alice = Ballot { hlc: Hlc(1), writer: WriterId(1) };
//! let bob = Ballot { hlc: Hlc(2), writer: WriterId(2) };
//!
//! // Alice gets a promise, but Bob overtakes her with a higher ballot.
//! let mut promised = zero;
//! for ballot in [alice, bob] {
//!     assert_eq!(prepare(promised, None, floor, ballot), Ok(()));
//!     promised = ballot;
//! }
//!
//! // Alice is preempted, and learns which ballot she has to beat.
//! assert_eq!(accept(promised, floor, alice), Err(bob));
//! assert_eq!(accept(promised, floor, bob), Ok(()));
//! ```
//!
//! An acceptor's state must survive a crash. The store therefore checks the rule and saves the
//! promise or state in one transaction, and replies only when that transaction is on disk.

use a3_types::Ballot;

/// Checks whether a replica may promise `ballot`. It never promises a ballot below an earlier
/// promise. It may promise the same ballot again, unless it has already accepted a state under that
/// ballot. Ballots up to `refused` are always rejected, because a purge has ruled them out.
///
/// # Errors
/// Returns the ballot that preempts this one. The register must not change.
pub fn prepare(
    promised: Ballot,
    accepted: Option<Ballot>,
    refused: Ballot,
    ballot: Ballot,
) -> Result<(), Ballot> {
    let may_promise = ballot >= promised && ballot > refused && Some(ballot) > accepted;
    if may_promise { Ok(()) } else { Err(promised.max(refused)) }
}

/// Checks whether a replica may accept a state under `ballot`. The ballot must be at least as high
/// as the one that the replica has promised, and then replaces that promise.
///
/// # Errors
/// Returns the ballot that preempts this one. The register must not change.
pub fn accept(promised: Ballot, refused: Ballot, ballot: Ballot) -> Result<(), Ballot> {
    let bound = promised.max(refused);
    if ballot >= bound { Ok(()) } else { Err(bound) }
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, WriterId};

    use super::*;

    fn ballot(hlc: u64, writer: u32) -> Ballot {
        Ballot { hlc: Hlc(hlc), writer: WriterId(writer) }
    }

    #[test]
    fn lower_ballot_is_neither_promised_nor_accepted() {
        let none = Ballot::default();
        for (promised, incoming, is_allowed) in [
            (ballot(0, 0), ballot(1, 1), true),
            (ballot(5, 1), ballot(5, 1), true),
            (ballot(5, 1), ballot(5, 2), true),
            (ballot(5, 2), ballot(5, 1), false),
            (ballot(5, 2), ballot(4, 9), false),
        ] {
            let expected = if is_allowed { Ok(()) } else { Err(promised) };
            assert_eq!(prepare(promised, None, none, incoming), expected);
            assert_eq!(accept(promised, none, incoming), expected);
        }

        let used = ballot(5, 1);
        assert_eq!(prepare(used, Some(used), none, used), Err(used), "it has a state");
        assert_eq!(accept(used, none, used), Ok(()), "the same state arrives again");
    }

    #[test]
    fn purge_floor_rejects_lower_ballots() {
        let floor = ballot(7, 0);
        assert_eq!(prepare(ballot(2, 1), None, floor, ballot(6, 1)), Err(ballot(7, 0)));
        assert_eq!(prepare(ballot(2, 1), None, floor, ballot(7, 0)), Err(ballot(7, 0)));
        assert_eq!(accept(ballot(2, 1), floor, ballot(6, 1)), Err(ballot(7, 0)));
        assert_eq!(accept(ballot(2, 1), floor, ballot(7, 0)), Ok(()));
    }
}
