//! The ring, and the agreement of all members on the next topology.

pub mod bootstrap;
mod bootstrap_conflict;
pub mod change;
pub mod consensus;
pub mod full_disk;
pub mod group;
pub mod planner;
pub mod recovery;
pub mod ring;
pub mod slot_moves;
pub mod slot_sources;
pub mod spread;
pub mod stall;

pub mod testing;
