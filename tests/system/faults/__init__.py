"""The cases of the check `faults`: functions whose first line of documentation says what they show."""

from . import (
    aging, ahead, backup, clocks, counting, crashes, deleted, disks, elastic, ends, healing, identity, limits, listing,
    locks, moving, recovery, repeats, room, shares, sick, stamps, syncs, tombstones, watch, winners,
)

CASES = {
    "kill": crashes.kill,
    "crash": crashes.crash,
    "pause": crashes.pause,
    "clock": clocks.minute,
    "hour": clocks.hour,
    "corrected": locks.corrected,
    "locks": locks.locks,
    "first": ahead.first,
    "ahead": ahead.ahead,
    "ports": identity.ports,
    "refusals": identity.refusals,
    "seeds": identity.seeds,
    "counter": counting.counter,
    "counter-faults": counting.counter_faults,
    "rejoin": counting.rejoin,
    "absent": winners.absent,
    "etags": winners.etags,
    "rf2": winners.rf2,
    "idempotent": repeats.idempotent,
    "stamps": stamps.stamps,
    "eio": disks.eio,
    "full": disks.full,
    "room": room.room,
    "sick": sick.sick,
    "loaded": sick.loaded,
    "firewall": sick.firewall,
    "unread-log": sick.unread_log,
    "far": sick.far,
    "thin": sick.thin,
    "soak": sick.soak,
    "greedy": shares.greedy,
    "large": shares.large,
    "goodput": shares.goodput,
    "quarantine": disks.quarantine,
    "flips": disks.flips,
    "failed-sync": syncs.failed_sync,
    "power": syncs.power,
    "older": aging.older,
    "older-late": aging.late,
    "older-rounds": aging.rounds,
    "older-purged": deleted.older_purged,
    "older-join": deleted.older_join,
    "old-exports": deleted.old_exports,
    "only-copy": deleted.only_copy,
    "backup": backup.backup,
    "ttl": ends.ttl,
    "tombstones": tombstones.tombstones,
    "drift": healing.drift,
    "cost": healing.cost,
    "pressure": healing.pressure,
    "slow": limits.slow,
    "memory": limits.memory,
    "million": limits.million,
    "listing": listing.listing,
    "moving": moving.moving,
    "listing-million": listing.listing_million,
    "watch": watch.watch,
    "elastic": elastic.elastic,
    "survivor": elastic.survivor,
    "recover": recovery.recover,
    "recover-purged": deleted.recover_purged,
}

# Cases that CI omits. Some need root, and a kernel with network namespaces and a firewall. Some are
# benchmarks. `survivor` waits for a minute, and shows less than `elastic`.
NOT_IN_CI = ("counter-faults", "rejoin", "cost", "pressure", "listing-million", "survivor", "soak", "goodput", "loaded", "large")

# Cases that take one to four minutes, the longest first. CI runs every third of them, and the
# commit selects which.
LONG = (
    "recover", "elastic", "flips", "watch", "drift", "backup", "memory", "listing", "quarantine", "tombstones", "moving", "million",
    "recover-purged", "older-purged", "room", "thin", "far",
)
