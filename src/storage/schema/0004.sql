-- Migration 4: an index of records by expiry time.
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- This is a separate table because an SQL index on `records` would make every overwrite look up the
-- old row, even though most records never expire. The first byte of the token is the slot.
CREATE TABLE ends (
    expires_at_ms INTEGER NOT NULL,
    token         INTEGER NOT NULL,
    key           BLOB    NOT NULL,
    PRIMARY KEY (expires_at_ms, token, key)
) STRICT, WITHOUT ROWID;
