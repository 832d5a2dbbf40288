#!/usr/bin/env node
// The command `a3-store`: runs the program, passes signals on, and ends as the program does.
"use strict";

const { spawn } = require("node:child_process");
const { constants } = require("node:os");
const { findProgram } = require("./program.js");

const SIGNALS = /** @type {const} */ (["SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT"]);
const PARENT_POLL_MILLISECONDS = 100;

const parent = process.ppid,
  program = findProgram();
// npx passes SIGTERM only to the shell between it and this process. Debian's shell then ends
// without passing it on.
const parentWatch =
  process.env.npm_lifecycle_event === "npx"
    ? setInterval(
        () => process.ppid === parent || pass("SIGTERM"),
        PARENT_POLL_MILLISECONDS,
      ).unref()
    : undefined;

/** Ctrl-C also reaches the program directly. It counts signals that come together as one. */
function pass(/** @type {NodeJS.Signals} */ signal) {
  // A later signal would cut the orderly stop short. `a3 learn` may go on after Ctrl-C.
  if (signal !== "SIGINT" || process.ppid !== parent) clearInterval(parentWatch);
  child.kill(signal);
}

for (const signal of SIGNALS) process.on(signal, pass);
const child = spawn(program, process.argv.slice(2), { stdio: "inherit" });

child.on("error", (error) => {
  const isMissing = program === "a3";
  console.error(
    isMissing
      ? "a3-store: this package has only the client. " +
          "Install both files of `packaging/build npm`, or put a3 on the PATH"
      : `a3-store: cannot run the program: ${error.message}`,
  );
  process.exitCode = isMissing ? 127 : 126;
});

child.on("exit", (code, signal) => {
  process.exitCode = signal ? 128 + constants.signals[signal] : (code ?? 1);
  // A shell ends a loop at Ctrl-C only if its command has died of the signal.
  if (signal && process.listenerCount(signal)) process.off(signal, pass).kill(process.pid, signal);
});
