//! The weather of the simulated network: how many messages are lost, late, or arrive twice.

use crate::clocks;
use crate::machine::Seeded;

/// How unreliable the network is.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Weather {
    /// How many of 1,000 messages are lost.
    pub(crate) lost: u64,
    /// How many of 1,000 requests of the hot path arrive twice.
    pub(crate) doubled: u64,
    /// How many of 1,000 messages are late, by up to `late_ms`.
    pub(crate) late: u64,
    pub(crate) late_ms: u64,
    /// How many of 1,000 requests of the hot path arrive once more, long after they were executed.
    pub(crate) haunting: u64,
    /// Whether hints never do. A hint for a lost member waits until its slot moves, and the new
    /// replica has no floor yet. Only `GC_GRACE` keeps a purged value out there.
    pub(crate) spares_hints: bool,
}

impl Weather {
    /// Draws the weather. `purging` is the random stream of worlds that purge tombstones: old
    /// messages return only there. With wrong clocks, messages are only a little late: a late reply
    /// makes a clock look slow.
    pub(crate) fn drawn(
        seed: u64,
        random: &Seeded,
        purging: Option<&Seeded>,
        wrong_clocks: bool,
    ) -> Self {
        let rough = random.per_mille(700);
        let drawn = Self {
            lost: if rough { *random.pick(&[0, 5, 30]) } else { 0 },
            doubled: *random.pick(&[0, 20, 100]),
            late: *random.pick(&[0, 20, 100]),
            late_ms: *random.pick(&[50, 300, 2_000]),
            haunting: purging.map_or(0, |purging| *purging.pick(&[0, 20, 200])),
            spares_hints: crate::operator::is_in(seed),
        };
        let late_ms = if wrong_clocks { clocks::RIGHT_WITHIN_MS } else { drawn.late_ms };
        Self { late_ms, ..drawn }
    }
}
