"""The modules of `benches/run features`. `rows` defines what is measured, and `clients` has the ways to reach a store."""
