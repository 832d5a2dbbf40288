"""The features, in groups that each get their own clusters."""

from . import adapters, bulk_reads, bulk_writes, calls, distance, events, locks, ranges, startup

GROUPS = [module.FEATURES for module in (bulk_writes, bulk_reads, ranges, distance, events, startup, locks, adapters, calls)]
