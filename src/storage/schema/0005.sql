-- Migration 5: checksums and seals for purge floors.
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- Floors were never raised before this migration, so the old table can be dropped. A damaged floor
-- could resurrect a deleted key or reject new writes, so a database that contains one is set aside
-- (src/storage/tables/floors.rs).

DROP TABLE floors;

CREATE TABLE floors (
    slot          INTEGER PRIMARY KEY,
    written       INTEGER NOT NULL,
    hlc           INTEGER NOT NULL,
    writer        INTEGER NOT NULL,
    rmw           INTEGER NOT NULL,
    ballot_hlc    INTEGER NOT NULL,
    ballot_writer INTEGER NOT NULL,
    sealed        INTEGER NOT NULL,     -- ballots of up to this time are refused
    checksum      INTEGER NOT NULL      -- xxh3-64 of all of them, in this order
) STRICT;
