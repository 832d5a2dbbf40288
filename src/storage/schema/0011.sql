-- Migration 11: the keys of `records` in their own order, for listings (src/storage/key_list).
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- Deleted keys have their own table, so that a listing can leave them out without reading them.
-- `key_list::rebuild` fills the tables, in the same transaction as these statements.
CREATE TABLE live_keys (
    key  BLOB    PRIMARY KEY,
    link INTEGER NOT NULL               -- a checksum of this key and the next
) STRICT, WITHOUT ROWID;

CREATE TABLE deleted_keys (
    key  BLOB    PRIMARY KEY,
    link INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

INSERT INTO live_keys VALUES (x'', 0);
INSERT INTO deleted_keys VALUES (x'', 0);

-- The slots of which the two tables may lack keys because of damage, and where those keys would be.
CREATE TABLE unlisted_slots (
    slot      INTEGER PRIMARY KEY,
    first_key BLOB    NOT NULL,
    last_key  BLOB                      -- NULL: no upper bound
) STRICT;
