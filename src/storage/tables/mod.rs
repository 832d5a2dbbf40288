//! The rows of each table: how they are stored, and how they are verified.

pub(crate) mod floors;
pub(crate) mod hint;
pub(crate) mod record;
pub(crate) mod register;
pub(crate) mod results;
pub(crate) mod row;
pub(crate) mod singletons;
pub(crate) mod slot_count;
pub(crate) mod slot_walk;
pub(crate) mod tokens;
