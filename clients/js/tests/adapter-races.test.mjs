// Calls that happen at a chosen step of another call. Run it beside `a3 dev`.

import assert from "node:assert/strict";
import test from "node:test";
import { Store, StoreError, connect } from "a3-store";
import { SessionStore } from "a3-store/express-session";
import { KeyvStore } from "a3-store/keyv";
import { collect, eventually, numbered } from "./helpers.mjs";

const OPTIONS = { timeout: 30, onWarning() {} };
const store = connect(OPTIONS);
const unavailable = (mayBeApplied = false) => Object.assign(new StoreError("no majority", 503, "unavailable"), { mayBeApplied });
const lasting = (seconds, user) => ({ user, cookie: { expires: new Date(Date.now() + 1000 * seconds), originalMaxAge: 1000 * seconds } });

/** Returns a client whose methods call these functions, with the real call as their first argument. */
function intercepted(methods) {
  const client = connect(OPTIONS);
  for (const [name, method] of Object.entries(methods)) {
    client[name] = (...rest) => method(() => store[name](...rest), ...rest);
  }
  return client;
}

/** Returns a function that does its work only the first time. */
function once(work) {
  const pending = [work];
  return () => pending.pop()?.();
}

const isConditional = (options) => Boolean(options?.ifMatch || options?.ifExists);

/** Returns two adapters for the same keys, of which the second has the intercepted client. */
const pairOf = (Adapter, t, methods) =>
  [store, intercepted(methods)].map((client) => new Adapter({ store: client, prefix: `${t.name}/` }));

for (const isAnswerLost of [false, true]) {
  test(`a delete leaves the value that is set after it${isAnswerLost ? ", if its answer is lost" : ""}`, async (t) => {
    const refill = once(async () => {
      await other.set("key", "new");
      if (isAnswerLost) throw unavailable(true);
    });
    const [other, cache] = pairOf(KeyvStore, t, { delete: (call) => call().then(refill) });
    await other.set("key", "old");

    assert.equal(await cache.delete("key"), true);

    assert.equal(await other.get("key"), "new");
  });
}

test("a delete of an absent key leaves a concurrent set alone", async (t) => {
  const fill = once(() => other.set("key", "new"));
  const fillAfter = (call) => call().finally(fill);
  const [other, cache] = pairOf(KeyvStore, t, { get: fillAfter, exists: fillAfter });

  assert.equal(await cache.delete("key"), false);

  assert.equal(await other.get("key"), "new");
});

test("a delete removes a value that replaces the one it has read", async (t) => {
  const replace = once(() => other.set("key", "new"));
  const [other, cache] = pairOf(KeyvStore, t, { delete: async (call) => (await replace(), call()) });
  await other.set("key", "old");

  assert.equal(await cache.delete("key"), true);

  assert.equal(await other.get("key"), undefined);
});

test("a delete follows a set that was not awaited", async (t) => {
  const [, cache] = pairOf(KeyvStore, t, { put: (call) => store.get("delay").then(call) });

  assert.deepEqual(await Promise.all([cache.set("key", "old"), cache.delete("key")]), [true, true]);
});

test("a set follows a delete that was not awaited", async (t) => {
  const [, cache] = pairOf(KeyvStore, t, {});
  await cache.set("key", "old");

  assert.deepEqual(await Promise.all([cache.delete("key"), cache.set("key", "new")]), [true, true]);

  assert.equal(await cache.get("key"), "new");
});

test("a delete leaves a tombstone after a set that may still arrive", async (t) => {
  const deleted = [];
  const [, cache] = pairOf(KeyvStore, t, { put: () => Promise.reject(unavailable(true)), delete: (_, key) => deleted.push(key) });
  await assert.rejects(cache.set("key", "late"));

  await cache.delete("key");

  assert.equal(deleted.length, 1);
});

test("a conditional delete loses to a claim, whose keys are hidden and expire", async (t) => {
  let rivalResult;
  const [rival, cache] = pairOf(KeyvStore, t, {
    async delete(call, _, options) {
      if (isConditional(options)) throw unavailable();
      rivalResult = await rival.delete("token");
      return call();
    },
  });
  await rival.set("token", "secret");

  assert.deepEqual([await cache.delete("token"), rivalResult], [true, false]);

  assert.deepEqual(await collect(cache.iterator()), []);
  assert.deepEqual((await collect(store.list(`${t.name}/`))).map(({ expiresAt }) => Boolean(expiresAt)), [true, true]);
});

test("iterator returns an application's key that looks like a claim's", async (t) => {
  const cache = new KeyvStore({ store, prefix: `${t.name}/` });
  const key = `~a3-claim/${"0".repeat(32)}/door`;
  await cache.set(key, "mine");

  assert.deepEqual(await collect(cache.iterator()), [[key, "mine"]]);
});

test("calls that start together go through the methods of a subclass", async () => {
  class Tenant extends Store {
    get(key, options) { return super.get(`tenant/${key}`, options); }
    exists(key, options) { return super.exists(`tenant/${key}`, options); }
    put(key, value, options) { return super.put(`tenant/${key}`, value, options); }
    delete(key, options) { return super.delete(`tenant/${key}`, options); }
  }
  const cache = new KeyvStore({ store: new Tenant(process.env.A3_HOST.split(","), OPTIONS), prefix: "subclass/" });
  const keys = numbered("key", 10);

  await Promise.all(keys.map((key) => cache.set(key, "value")));
  assert.deepEqual(await collect(store.keys("subclass/")), []);
  assert.equal((await collect(store.keys("tenant/"))).length, keys.length);

  assert.deepEqual(await Promise.all(keys.map((key) => cache.delete(key))), keys.map(() => true));
  assert.deepEqual(await collect(store.keys("tenant/")), []);
});

/** Returns a session store, and one that cannot touch. `beforeWrite` runs before the first write of that one. */
async function withoutMajority(t, beforeWrite = () => {}) {
  const before = once(beforeWrite);
  const pair = pairOf(SessionStore, t, { touch: () => Promise.reject(unavailable()), put: async (call) => (await before(), call()) });
  await pair[0].set("id", lasting(1000, "old"));
  return pair;
}

async function expire(t) {
  await store.touch(`${t.name}/id`, 0.001);
  await eventually(async () => !(await store.exists(`${t.name}/id`)));
}

test("an extension without a majority neither overwrites nor outlives a concurrent save", async (t) => {
  const [sessions, degraded] = await withoutMajority(t, () => sessions.set("id", lasting(1000, "new")));

  await degraded.touch("id", lasting(2000));

  assert.equal((await sessions.get("id")).user, "new");
  await expire(t);
  assert.equal(await sessions.get("id"), null);
});

test("an extension without a majority leaves nothing after a concurrent logout", async (t) => {
  const [sessions, degraded] = await withoutMajority(t, () => sessions.destroy("id"));

  await degraded.touch("id", lasting(2000));

  assert.deepEqual(await collect(store.keys(`${t.name}/`)), [`${t.name}/id/ended`]);
});

test("an extended session outlives its key, and can be listed, extended again and ended", async (t) => {
  const [sessions, degraded] = await withoutMajority(t);
  await degraded.touch("id", lasting(2000));
  assert.equal(await sessions.length(), 1);

  await expire(t);
  await sessions.touch("id", lasting(3000));

  assert.equal((await sessions.get("id")).user, "old");
  assert.deepEqual(Object.keys(await sessions.all()), ["id"]);
  assert.ok((await store.get(`${t.name}/id/copy`)).expiresAt > lasting(2500).cookie.expires);
  await sessions.clear();
  assert.deepEqual(await collect(store.keys(`${t.name}/`)), [`${t.name}/id/ended`]);
});

for (const call of ["set", "touch"]) {
  test(`a ${call} that shortens a session ends its extension`, async (t) => {
    const [sessions, degraded] = await withoutMajority(t);
    await degraded.touch("id", lasting(2000));

    await sessions[call]("id", lasting(500, "new"));

    await expire(t);
    assert.equal(await sessions.get("id"), null);
  });
}
