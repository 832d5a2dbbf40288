-- Migration 11: the keys of `records` in their own order, for listings (src/storage/key_list).
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- Deleted keys have their own table, so that a listing can leave them out without reading them.
-- `key_list::rebuild` fills the tables, in the same transaction as these statements.
CREATE TABLE live_keys (
    key      BLOB    PRIMARY KEY,
    checksum INTEGER NOT NULL           -- 32 bits of the key's hash
) STRICT, WITHOUT ROWID;

CREATE TABLE deleted_keys (
    key      BLOB    PRIMARY KEY,
    checksum INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- The slots of which the two tables may lack keys, because their records were damaged.
CREATE TABLE unlisted_slots (
    slot INTEGER PRIMARY KEY
) STRICT;
