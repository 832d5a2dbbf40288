// Finds the `a3` binary. It ships in a platform-specific optional dependency, which
// `packaging/build` adds.
"use strict";

const PACKAGE = `@a3-store/${process.platform}-${process.arch}`;

/** Returns the path of the bundled binary, or just its name so that the PATH is searched. */
function findBinary() {
  try {
    return require.resolve(`${PACKAGE}/bin/a3`);
  } catch {
    return "a3";
  }
}

module.exports = { findBinary };
