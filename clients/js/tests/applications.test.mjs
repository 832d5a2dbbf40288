// What applications and their tests meet: shutdowns, sleep, large values and shared adapters.

import assert from "node:assert/strict";
import test from "node:test";
import { LockLost, connect } from "a3-store";
import { SessionStore } from "a3-store/express-session";
import { KeyvStore } from "a3-store/keyv";
import { Cluster } from "a3-store/testing";
import Keyv from "keyv";
import { collect, eventually } from "./helpers.mjs";

const warnings = [];
const store = connect({ timeout: 30, onWarning: text => warnings.push(text) });
const CENTURY = 100 * 365 * 86_400_000, LONG = "k".repeat(1100), LARGE = "x".repeat(1_500_000);

test("a client and its mirror follow one test cluster, but not two", async t => {
  await store.put("follow", "real");
  const flags = await store.mirror("follow"), cluster = await Cluster.start({ nodes: 1, secure: true });
  t.after(() => Promise.all([flags.close(), cluster.close()]));
  assert.deepEqual([flags.size, await store.exists("follow")], [0, false]);
  await cluster.connect().put("follow", "test");
  await eventually(() => flags.get("follow")?.text() === "test");
  const election = store.elect("of a test", undefined, { ttl: 600 }), changes = collect(store.watch("follow"));
  await eventually(() => election.isLeader);
  
  await cluster.close();
  assert.ok(!election.isLeader && (await changes).every(({ value }) => String(value) !== "real"));
  await eventually(() => flags.get("follow")?.text() === "real");
  const two = await Promise.all([1, 1].map(nodes => Cluster.start({ nodes })));
  await assert.rejects(store.delete("follow"), /several test clusters/).finally(() => Promise.all(two.map(one => one.close())));
});

test("close releases the lock only after the work", async () => {
  let finish;
  store.elect("leader", () => new Promise(resolve => finish = resolve), { ttl: 600 });
  await eventually(() => finish);
  await store.close();
  assert.ok(await store.exists("leader"));
  finish();
  await eventually(async () => !await store.exists("leader"));
});

test("a lock is lost when the machine has slept", async t => {
  let wasAborted;
  await assert.rejects(store.lock("sleep", async lock => {
    const wallClock = Date.now;
    t.mock.method(Date, "now", () => wallClock() + 601_000);
    await eventually(() => wasAborted = lock.signal.aborted);
  }, { ttl: 600 }), LockLost);
  assert.ok(wasAborted);
});

test("a mirror reports changes even if the callback throws", async t => {
  await store.put("page/a", "old");
  const seen = [], flags = await store.mirror("page/", { onChange: ({ kind }) => assert.ok(!seen.push(kind, flags.size)) });
  t.after(() => flags.close());
  await store.put("page/b", "new");
  await eventually(() => seen.length);
  await store.delete("page/a");
  await eventually(() => String(seen) === "put,2,delete,1");
});

test("sessions return promises, and a read waits for a running save", async () => {
  const sessions = new SessionStore({ store }), cookie = { expires: new Date(Date.now() + CENTURY) };
  for (const id of ["id", LONG]) {
    void sessions.set(id, { user: "ada", cookie });
    assert.equal((await sessions.get(id)).user, "ada");
    await assert.rejects(sessions.set(id, { user: LARGE, cookie }), { status: 413 });
    await sessions.destroy(id);
    assert.equal(await sessions.length(), 0);
  }
});

test("Keyv hashes long keys, caps lifetimes and drops large values", async () => {
  const cache = new Keyv(new KeyvStore({ store }), { throwOnErrors: true });
  await cache.set(LONG, "small", CENTURY);
  assert.deepEqual([await cache.get([LONG]), await collect(cache.iterator())], [["small"], [[LONG, "small"]]]);
  assert.deepEqual([await cache.set(LONG, LARGE), await cache.get(LONG)], [false, undefined]);
  assert.match(warnings.join(), /too large/);
});

test("clear spares another namespace of the same adapter", async () => {
  const adapter = new KeyvStore({ store }), [a, b] = ["a", "b"].map(namespace => new Keyv(adapter, { namespace, throwOnErrors: true }));
  await b.set("k", 1);
  await assert.rejects(a.clear(), /its own KeyvStore/);
  assert.equal(await b.get("k"), 1);
});
