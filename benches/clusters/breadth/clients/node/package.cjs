// Reaches a3.store through the JavaScript package, with its defaults.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { TTL_SECONDS, requirePackage } = require("./shared.cjs");

const { connect } = requirePackage("index.js");

async function collect(iterator) {
  const items = [];
  for await (const item of iterator) items.push(item);
  return items;
}

function valuesByKey(entries) {
  return Object.fromEntries(Array.from(entries, (entry) => [entry.key, entry.value]));
}

async function hold(seconds) {
  const began = performance.now();
  await sleep(1000 * seconds);
  return [began / 1000, performance.now() / 1000];
}

module.exports = (addresses) => {
  const store = connect(addresses);
  let changes;

  return {
    put: (key, value) => store.put(key, value),
    put_with_ttl: (key, value) => store.put(key, value, { ttl: TTL_SECONDS }),
    touch: (key) => store.touch(key, TTL_SECONDS),
    get: async (key) => (await store.get(key))?.value,
    exists: (key) => store.exists(key),
    delete: (key) => store.delete(key),
    create: (key, value) => store.put(key, value, { ifAbsent: true }),
    swap: (key, version, value) => store.swap(key, version, value),
    add: (key) => store.add(key),
    merge: (key, patch) => store.merge(key, patch),
    put_many: (entries) => store.putMany(entries),
    get_many: async (keys) => valuesByKey((await store.getMany(keys)).values()),
    delete_many: (keys) => store.deleteMany(keys),
    delete_prefix: (prefix) => store.deletePrefix(prefix),
    entries: async (prefix) => valuesByKey(await collect(store.list(prefix))),
    keys: (prefix) => collect(store.keys(prefix)),
    lock_and_unlock: (key) => store.lock(key, (lock) => lock.fence),

    async latest(prefix, limit) {
      const entries = await collect(store.list(prefix, { reverse: true, limit }));
      return entries.map((entry) => entry.value);
    },

    async mirror(prefix) {
      const mirror = await store.mirror(prefix);
      const entries = valuesByKey(mirror.values());
      await mirror.close();
      return entries;
    },

    async watch(prefix) {
      changes = store.watch(prefix);
      await changes.next(); // The prefix is empty, so this is the `synced` marker.
    },

    unwatch: () => changes.return(),

    async put_and_await_change(key, value) {
      await store.put(key, value);
      return (await changes.next()).value.value;
    },

    async contend(key, waiters, queueSeconds, holdSeconds) {
      const clients = Array.from({ length: waiters }, () => connect(addresses));
      let turns;
      const firstTurn = await store.lock(key, () => {
        turns = clients.map((client) => client.lock(key, () => hold(holdSeconds), { wait: 60 }));
        return hold(queueSeconds);
      });

      const otherTurns = await Promise.all(turns);
      await Promise.all(clients.map((client) => client.close()));
      return [firstTurn, ...otherTurns];
    },
  };
};
