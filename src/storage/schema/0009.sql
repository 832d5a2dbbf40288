-- Migration 9: a register's record may be a stub (src/protocol/register/stub.rs).
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- Older releases left a copy of each value in its register. The writer replaces these copies in
-- small batches, because the disk may be full. This table stores where the next batch starts, and
-- is empty once the work is done.
CREATE TABLE old_copies (
    slot INTEGER NOT NULL,
    key  BLOB    NOT NULL
) STRICT;

INSERT INTO old_copies SELECT 0, x'' WHERE EXISTS (SELECT 1 FROM registers);
