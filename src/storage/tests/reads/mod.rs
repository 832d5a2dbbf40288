//! Reads that need no writer.

mod cache;
mod pool;
