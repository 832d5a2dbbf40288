//! Fakes and a simulated world for the tests of drivers.

#[cfg(test)]
pub(crate) mod fakes;
#[cfg(test)]
pub(crate) mod parts;
#[cfg(test)]
pub(crate) mod world;
