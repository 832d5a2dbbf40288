// Runs each call on stdin with a default client, for the check `client-links`.

import { appendFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { StoreError, connect } from "a3-store";

const wallClock = Date.now;
Date.now = () => wallClock() + 1000 * (process.env.CLOCK_AHEAD ?? 0);
const store = connect();

const calls = {
  get: async key => (await store.get(key))?.json(),
  put: async (key, value) => void await store.put(key, `${value}`),
  put_many: async (key, value) => void await store.putMany({ [key]: `${value}` }),
  delete: key => store.delete(key),
  add: (key, value) => store.add(key, value),
  create: async (key, value) => Boolean(await store.swap(key, undefined, `${value}`)),
  burst: async (prefix, length) => (await Promise.all(Array.from({ length }, (_, n) => store.put(prefix + n, "1")))).length,
  // Awaits the first call, and starts the others in order without awaiting them.
  overlap: async (key, [first, ...others]) => {
    const start = ([name, value]) => reply(name, key, value);
    return [await start(first), ...await Promise.all(others.map(start))];
  },
  // The leader works in steps that cannot be interrupted, and writes its process ID all the while.
  lead: (journal, seconds) => void store.elect("leader", async lock => {
    while (lock.held) {
      for (const end = Date.now() + 1000 * seconds; Date.now() < end; await sleep(10)) appendFileSync(journal, `${process.pid}\n`);
    }
  }, { ttl: 6 }),
};

async function reply(name, ...rest) {
  try {
    return { result: await calls[name](...rest) ?? null };
  } catch (error) {
    if (!(error instanceof StoreError)) throw error;
    return { error: error.message, kind: error.constructor.name, status: error.status, may_be_applied: error.mayBeApplied };
  }
}

process.once("SIGTERM", () => store.close().then(() => process.stdin.unref()));
for await (const line of createInterface(process.stdin)) {
  console.log(JSON.stringify(await reply(...JSON.parse(line))));
}
