-- Migration 1: records, hints, purge floors and node state.
--
-- WARNING: In every file of this directory, edit only the comments between statements. SQLite
-- stores the text of a CREATE statement, including its comments and spacing, and every release
-- compares that text at startup. Changing one word makes all existing databases count as damaged.
--
-- Records are ordered by (slot, key), so that each slot is one contiguous range. Small values are
-- stored inline. Large ones would overflow the page, so they have their own table
-- (docs/internals/09-storage.md). A row whose `value` and `large` are both NULL is a tombstone.
-- Each row's checksum covers the key and the record. Unsigned 64-bit numbers are stored as signed
-- integers with the same bits.

CREATE TABLE records (
    slot          INTEGER NOT NULL,
    key           BLOB    NOT NULL,
    hlc           INTEGER NOT NULL,
    writer        INTEGER NOT NULL,
    rmw           INTEGER NOT NULL,
    written       INTEGER,              -- NULL: equal to hlc, as for every plain write
    expires_at_ms INTEGER,
    checksum      INTEGER NOT NULL,
    content_type  BLOB,
    value         BLOB,
    large         INTEGER,              -- large_values.id
    large_bytes   INTEGER,              -- length of that value, for counting without reading it
    PRIMARY KEY (slot, key)
) STRICT, WITHOUT ROWID;

CREATE TABLE large_values (
    id    INTEGER PRIMARY KEY,
    value BLOB NOT NULL
) STRICT;

CREATE TABLE hints (
    target        INTEGER NOT NULL,     -- the home replica it is kept for
    slot          INTEGER NOT NULL,
    key           BLOB    NOT NULL,
    hlc           INTEGER NOT NULL,
    writer        INTEGER NOT NULL,
    rmw           INTEGER NOT NULL,
    written       INTEGER,
    expires_at_ms INTEGER,
    checksum      INTEGER NOT NULL,
    content_type  BLOB,
    value         BLOB,
    large         INTEGER,
    large_bytes   INTEGER,
    counted       INTEGER NOT NULL,     -- 1: it counted towards its write's level; only delivery ends it
    kept_at_ms    INTEGER NOT NULL,
    PRIMARY KEY (target, slot, key)
) STRICT, WITHOUT ROWID;

CREATE INDEX hints_by_age ON hints (target, counted, kept_at_ms);

CREATE TABLE floors (
    slot          INTEGER PRIMARY KEY,
    written       INTEGER NOT NULL,
    hlc           INTEGER NOT NULL,
    writer        INTEGER NOT NULL,
    rmw           INTEGER NOT NULL,
    ballot_hlc    INTEGER NOT NULL,
    ballot_writer INTEGER NOT NULL
) STRICT;

-- Node state, with one row per item: for example, `topology` and `proposal` (JSON), and `clock`
-- (the clock's reservation, 8 bytes, big-endian).
CREATE TABLE facts (
    name     TEXT    PRIMARY KEY,
    body     BLOB    NOT NULL,
    checksum INTEGER NOT NULL           -- xxh3-64 of the body
) STRICT, WITHOUT ROWID;
