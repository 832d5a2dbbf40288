//! Balances how often each member is a slot's first home replica, which is contacted first.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use super::Layout;

impl Layout {
    /// Chooses each slot's first replica. The current one is kept unless replacing it improves the
    /// balance.
    pub(super) fn balance_first_replicas(&mut self) {
        // Every shift strictly improves the balance, so the loop terminates.
        while self.shift_first_replica() {}
    }

    /// Transfers the role of first replica from a member that is first in too many slots to one
    /// that is first in too few. Returns false if that is not possible.
    fn shift_first_replica(&mut self) -> bool {
        let mut first_in = vec![Vec::new(); self.quota_by_member.len()];
        for (slot, homes) in self.homes_by_slot.iter().enumerate() {
            if let Some(&first) = homes.first() {
                first_in[first].push(slot);
            }
        }

        // A member should be first in `load / copies` slots. Its surplus is scaled by `copies` to
        // avoid fractions.
        let surplus: Vec<isize> = (0..first_in.len())
            .map(|m| {
                (first_in[m].len() * self.copies_per_slot) as isize
                    - self.load_by_member[m] as isize
            })
            .collect();
        let one_slot = self.copies_per_slot as isize;
        let Some(&min_surplus) = surplus.iter().min() else { return false };

        let mut donors: Vec<usize> =
            (0..surplus.len()).filter(|m| surplus[*m] - min_surplus > one_slot).collect();
        donors.sort_by_key(|m| -surplus[*m]);

        for donor in donors {
            let improves_balance =
                |recipient: usize| surplus[donor] - surplus[recipient] > one_slot;
            if self.shift_first_replica_from(donor, &first_in, improves_balance) {
                return true;
            }
        }
        false
    }

    /// Makes `donor` the first replica of one slot fewer, and a suitable member the first replica
    /// of one more. Returns whether that was possible. If the two share no slot, a breadth-first
    /// search finds a chain of members that pass the role along. `first_in` lists the slots in
    /// which each member is first.
    fn shift_first_replica_from(
        &mut self,
        donor: usize,
        first_in: &[Vec<usize>],
        is_suitable: impl Fn(usize) -> bool,
    ) -> bool {
        let mut came_from: BTreeMap<usize, Option<(usize, usize)>> =
            BTreeMap::from([(donor, None)]);
        let mut queue = VecDeque::from([donor]);

        while let Some(member) = queue.pop_front() {
            if is_suitable(member) {
                let mut recipient = member;
                while let Some(&Some((slot, predecessor))) = came_from.get(&recipient) {
                    self.homes_by_slot[slot].retain(|m| *m != recipient);
                    self.homes_by_slot[slot].insert(0, recipient);
                    recipient = predecessor;
                }
                return true;
            }

            for &slot in &first_in[member] {
                for &replica in &self.homes_by_slot[slot][1..] {
                    if let Entry::Vacant(entry) = came_from.entry(replica) {
                        entry.insert(Some((slot, member)));
                        queue.push_back(replica);
                    }
                }
            }
        }
        false
    }
}
