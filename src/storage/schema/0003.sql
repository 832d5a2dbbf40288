-- Migration 3: counters saved at a clean shutdown, and a checksum for each register's key.
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- Stores the totals and Merkle tree leaves of each nonempty slot for the next startup
-- (src/storage/index/saved_counters.rs). They are trusted only while `facts` contains the row
-- `sums`, which is a checksum of these rows' checksums in order (8 bytes, big-endian).
CREATE TABLE sums (
    slot       INTEGER PRIMARY KEY,
    keys       INTEGER NOT NULL,
    tombstones INTEGER NOT NULL,
    bytes      INTEGER NOT NULL,
    leaves     BLOB    NOT NULL,        -- 256 times a hash (16 bytes, little-endian) and a count of records (8)
    checksum   INTEGER NOT NULL         -- xxh3-64 of slot, the three counts and leaves
) STRICT;

-- An xxh3-64 hash of only the slot and key, so that a damaged register can still be attributed to
-- its key. It is NULL in rows written before this migration.
ALTER TABLE registers ADD COLUMN place INTEGER;
