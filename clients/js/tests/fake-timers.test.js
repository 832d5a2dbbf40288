// Runs under both Vitest and Jest, beside `a3 dev`.
/* global expect, jest, test, vi */

const { execFileSync } = require("node:child_process");

const runner = typeof jest === "undefined" ? vi : jest;

test.each(["2001-01-01", "2101-01-01"])("writes finish under fake timers in %s", async date => {
  // undici needs the real queueMicrotask, which only Jest replaces by default.
  runner.useFakeTimers({ now: new Date(date), doNotFake: ["queueMicrotask"] });
  const store = require("a3-store").connect({ timeout: 30, onWarning() {} });
  await store.put("key", "first");

  // An attempt that stalls on a reused connection would outlast the test.
  const patient = require("a3-store").connect({ timeout: 500, attemptTimeout: 200 });
  for (let count = 0; count < 5; count++) await patient.put("other", "value");

  execFileSync(process.env.A3_BINARY, ["dev", "drop"]);
  await store.put("key", "lost");
  await store.put("key", "held");

  runner.useRealTimers();
  await store.put("key", "last");
  expect((await store.get("key")).text()).toBe("last");
}, 60_000);
