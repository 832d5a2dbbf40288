//! The rules of a replica's register: which ballots it promises and accepts.
//!
//! The store saves the promise or the accepted state in the same transaction. It replies when the
//! transaction is on disk.

use a3_types::Ballot;

/// Checks `Prepare{ballot}`: a replica promises no ballot below an earlier one. It may promise one
/// again until it accepts a state under it. Ballots up to `refused` are below the slot's purge
/// floor, or sealed.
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

/// Checks `Accept{ballot, ..}`: a replica accepts a ballot at or above its promise, and promises
/// it.
///
/// # Errors
/// Returns the ballot that preempts this one. The register must not change.
pub fn accept(promised: Ballot, refused: Ballot, ballot: Ballot) -> Result<(), Ballot> {
    let bound = promised.max(refused);
    if ballot >= bound { Ok(()) } else { Err(bound) }
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, Writer};

    use super::*;

    fn ballot(hlc: u64, writer: u32) -> Ballot {
        Ballot { hlc: Hlc(hlc), writer: Writer(writer) }
    }

    #[test]
    fn lower_ballot_is_neither_promised_nor_accepted() {
        let none = Ballot::default();
        for (promised, incoming, may) in [
            (ballot(0, 0), ballot(1, 1), true),
            (ballot(5, 1), ballot(5, 1), true),
            (ballot(5, 1), ballot(5, 2), true),
            (ballot(5, 2), ballot(5, 1), false),
            (ballot(5, 2), ballot(4, 9), false),
        ] {
            let expected = if may { Ok(()) } else { Err(promised) };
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
