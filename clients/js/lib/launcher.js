#!/usr/bin/env node
// The `a3-store` command. It runs the binary, forwards signals to it, and mirrors its exit status.
"use strict";

const { spawn } = require("node:child_process");
const { constants } = require("node:os");
const { findBinary } = require("./program.js");

const SIGNALS = /** @type {const} */ (["SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT"]);
const PARENT_POLL_INTERVAL_MS = 100;

const parentPid = process.ppid;
const binary = findBinary();

// npx only sends SIGTERM to the shell that started this process, and Debian's shell exits without
// forwarding it. So treat losing the parent process as a SIGTERM.
const parentWatch =
  process.env.npm_lifecycle_event === "npx"
    ? setInterval(
        () => process.ppid === parentPid || forwardSignal("SIGTERM"),
        PARENT_POLL_INTERVAL_MS,
      ).unref()
    : undefined;

/** Ctrl-C also reaches the binary directly, but it treats near-simultaneous signals as one. */
function forwardSignal(/** @type {NodeJS.Signals} */ signal) {
  // A second signal would cut the graceful shutdown short, so stop watching the parent. Ctrl-C is
  // an exception, because `a3 learn` may keep running after it.
  if (signal !== "SIGINT" || process.ppid !== parentPid) clearInterval(parentWatch);
  child.kill(signal);
}

for (const signal of SIGNALS) process.on(signal, forwardSignal);
const child = spawn(binary, process.argv.slice(2), { stdio: "inherit" });

child.on("error", (error) => {
  const isMissing = binary === "a3";
  console.error(
    isMissing
      ? "a3-store: this package has only the client. " +
          "Install both files of `packaging/build npm`, or put a3 on the PATH"
      : `a3-store: cannot run the binary: ${error.message}`,
  );
  process.exitCode = isMissing ? 127 : 126;
});

child.on("exit", (code, signal) => {
  process.exitCode = signal ? 128 + constants.signals[signal] : (code ?? 1);
  // Re-raise the signal: a shell only leaves a loop on Ctrl-C if the command died from it.
  if (signal && process.listenerCount(signal))
    process.off(signal, forwardSignal).kill(process.pid, signal);
});
