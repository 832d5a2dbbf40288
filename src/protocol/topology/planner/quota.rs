//! Quotas: how many slots each member should own. A quota is a share by weight, in whole slots.
//!
//! Copies are divided among the members in proportion to their weights, with two limits: a member
//! holds at most one copy of a slot, and a zone holds no more copies of a slot than necessary. Any
//! excess is redistributed by weight. Rounding changes the share of each member and each zone by
//! less than one slot, and prefers to round up for members that already own the extra slot.

use std::cmp::Reverse;

use a3_types::Slot;

/// Returns each member's quota, by index. The quotas add up to the total number of copies, and none
/// exceeds the number of slots. `owned` is the number of slots that each member owns now.
pub(super) fn quotas(
    weights: &[u64],
    zones: &[Vec<usize>],
    copies: usize,
    owned: &[usize],
) -> Vec<usize> {
    let mut quotas = vec![0; weights.len()];
    for pool in group_zones_into_pools(weights, zones, copies) {
        pool.round_shares(weights, owned, &mut quotas);
    }
    quotas
}

const SLOT_COUNT: u64 = Slot::COUNT as u64;

/// A group of zones whose members divide `copies` among themselves by weight.
struct ZonePool<'a> {
    zones: Vec<&'a [usize]>,
    copies: u64,
}

/// Groups the zones into pools so that slot copies can be allocated by weight within each pool.
///
/// A zone may hold only a limited number of copies of each slot. If its weighted share exceeds that
/// limit, it gets its own pool, capped at the limit. The other zones share the remaining copies.
fn group_zones_into_pools<'a>(
    weights: &[u64],
    zones: &'a [Vec<usize>],
    copies: usize,
) -> Vec<ZonePool<'a>> {
    // Find the lowest per-zone limit that still fits all copies of a slot.
    let zone_limit = (1..=copies)
        .find(|k| zones.iter().map(|z| z.len().min(*k)).sum::<usize>() >= copies)
        .unwrap_or(1);
    let capacity = |zone: &[usize]| zone.len().min(zone_limit) as u64 * SLOT_COUNT;

    let mut uncapped_zones: Vec<&[usize]> = zones.iter().map(Vec::as_slice).collect();
    let mut copies_left = copies as u64 * SLOT_COUNT;
    let mut pools = Vec::new();
    loop {
        let pool = ZonePool { zones: uncapped_zones.clone(), copies: copies_left };
        let shares = pool.shares(weights);
        let (over, within): (Vec<_>, Vec<_>) = uncapped_zones
            .iter()
            .partition(|z| shares.sum(z, weights) > capacity(z) * shares.weight.max(1));
        if over.is_empty() {
            pools.push(pool);
            return pools;
        }

        for zone in over {
            copies_left -= capacity(zone);
            pools.push(ZonePool { zones: vec![zone], copies: capacity(zone) });
        }
        uncapped_zones = within;
    }
}

/// How a pool's copies are divided. Each of the `capped_members` owns every slot, and the other
/// members share `copies` in proportion to their weights.
struct PoolShares {
    capped_members: Vec<usize>,
    copies: u64,
    weight: u64,
}

impl PoolShares {
    /// Returns a member's share of the slots, multiplied by `weight` to avoid fractions.
    fn scaled_share(&self, member: usize, weights: &[u64]) -> u64 {
        if self.capped_members.contains(&member) {
            SLOT_COUNT * self.weight.max(1)
        } else {
            weights[member] * self.copies
        }
    }

    fn sum(&self, members: &[usize], weights: &[u64]) -> u64 {
        members.iter().map(|m| self.scaled_share(*m, weights)).sum()
    }
}

impl ZonePool<'_> {
    fn shares(&self, weights: &[u64]) -> PoolShares {
        let mut rest: Vec<usize> = self.zones.iter().flat_map(|z| z.iter().copied()).collect();
        let mut shares = PoolShares { capped_members: Vec::new(), copies: self.copies, weight: 0 };

        loop {
            shares.weight = rest.iter().map(|m| weights[*m]).sum();
            let (over, within): (Vec<usize>, Vec<usize>) = rest
                .iter()
                .partition(|m| weights[**m] * shares.copies > SLOT_COUNT * shares.weight);
            if over.is_empty() {
                return shares;
            }

            shares.copies -= over.len() as u64 * SLOT_COUNT;
            shares.capped_members.extend(over);
            rest = within;
        }
    }

    /// Rounds the shares in this pool to whole slots, and stores them in `quotas`.
    fn round_shares(&self, weights: &[u64], owned: &[usize], quotas: &mut [usize]) {
        let shares = self.shares(weights);
        let unit = shares.weight.max(1);
        let mut copies_left = self.copies;
        let mut extra_slots = Vec::new();
        let mut candidates = Vec::new();

        // Round every share down, and remember the members that lost a fraction.
        for (zone, &members) in self.zones.iter().enumerate() {
            let rounded_down: u64 =
                members.iter().map(|m| shares.scaled_share(*m, weights) / unit).sum();
            let zone_share = shares.sum(members, weights);
            copies_left -= rounded_down;
            extra_slots.push(LeftoverSlotBounds {
                min: zone_share / unit - rounded_down,
                max: zone_share.div_ceil(unit) - rounded_down,
            });

            for &member in members {
                let share = shares.scaled_share(member, weights);
                quotas[member] = (share / unit) as usize;
                if !share.is_multiple_of(unit) {
                    candidates.push(RoundUpCandidate {
                        needs_move: owned[member] <= quotas[member],
                        remainder: Reverse(share % unit),
                        member,
                        zone,
                    });
                }
            }
        }

        // Hand out the leftover slots, at most one per member. The first pass brings every zone up
        // to its minimum, and the second may go up to its maximum.
        candidates.sort_unstable();
        for is_first_pass in [true, false] {
            candidates.retain(|candidate| {
                let extra = &mut extra_slots[candidate.zone];
                let limit = if is_first_pass { extra.min } else { extra.max };
                let rounds_up = copies_left > 0 && limit > 0;
                if rounds_up {
                    quotas[candidate.member] += 1;
                    copies_left -= 1;
                    extra.min = extra.min.saturating_sub(1);
                    extra.max -= 1;
                }
                !rounds_up
            });
        }
    }
}

/// The minimum and maximum number of leftover slots that a zone can still receive after rounding.
struct LeftoverSlotBounds {
    min: u64,
    max: u64,
}

/// A member whose share could be rounded up. The fields are ordered so that the derived `Ord` sorts
/// the best candidates first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RoundUpCandidate {
    needs_move: bool,
    remainder: Reverse<u64>,
    member: usize,
    zone: usize,
}
