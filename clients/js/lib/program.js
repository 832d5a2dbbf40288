// Finds the program `a3`. It comes in an optional dependency for each platform, which
// `packaging/build` adds.
"use strict";

const PACKAGE = `@a3-store/${process.platform}-${process.arch}`;

/** Returns the path of the packaged program, or else its name for a search of the PATH. */
function findProgram() {
  try {
    return require.resolve(`${PACKAGE}/bin/a3`);
  } catch {
    return "a3";
  }
}

module.exports = { findProgram };
