//! Fakes and a simulated network for testing drivers.

pub(crate) mod fakes;
pub(crate) mod parts;
pub(crate) mod world;
