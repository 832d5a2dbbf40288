"""The features, in groups that each get their own clusters."""

from . import bulk_reads, bulk_writes, distance, events, startup

GROUPS = [module.FEATURES for module in (bulk_writes, bulk_reads, distance, events, startup)]
