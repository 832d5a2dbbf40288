-- 9: the record of a register may be a stub (src/protocol/register/stub.rs).
--
-- Older programs left a copy of each value in its register. The writer replaces these copies in small steps, as the disk
-- may be full. This table has the place of the next step, or no row if there is nothing to do.
CREATE TABLE old_copies (
    slot INTEGER NOT NULL,
    key  BLOB    NOT NULL
) STRICT;

INSERT INTO old_copies SELECT 0, x'' WHERE EXISTS (SELECT 1 FROM registers);
