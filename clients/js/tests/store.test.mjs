// Tests of the installed package. `tests/system/run client-examples` provides the secured cluster.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:net";
import test from "node:test";
import { LockLost, OutOfRange, Store } from "a3-store";

const { A3_HOST: nodes = "", A3_TOKEN: token, A3_CA_FILE: caFile } = process.env;
/** @param {import("a3-store").Options} [options] */
const connect = (options, addresses = nodes) => new Store(addresses, { token, caFile, ...options });
const store = connect(), newKey = () => `test/${randomUUID()}`;

/** @param {string} prefix */
async function listed(prefix) {
  const entries = [];
  for await (const entry of store.list(prefix)) entries.push(entry);
  return entries;
}

test("values are stored, listed and deleted", async () => {
  for (const client of [store, connect({ consistency: "quorum" })]) {
    const prefix = `${newKey()} +`, key = `${prefix}/../é?#%41`, value = Buffer.from([255, 0]);
    const version = await client.put(key, value, { ttl: 60, contentType: "image/png" });
    const entry = await client.get(key);
    assert.deepEqual([entry?.value, entry?.version, entry?.contentType], [value, version, "image/png"]);
    assert.ok(Math.abs(Number(entry?.expiresAt) - Date.now() - 60_000) < 30_000);
    assert.deepEqual(await listed(prefix), [entry]);
    await client.delete(key);
    assert.equal(await client.get(key), undefined);
  }
});

test("listing continues after a full page", async () => {
  const prefix = newKey(), keys = [0, 1, 2, 3, 4].map(n => `${prefix}/${n}`);
  for (const key of keys) await store.put(key, "x".repeat(600_000));
  assert.deepEqual((await listed(prefix)).map(entry => entry.key), keys);
});

test("swap fails with an old version", async () => {
  const key = newKey(), first = await store.swap(key, undefined, "a");
  assert.equal(await store.swap(key, undefined, "b"), undefined);
  const second = await store.swap(key, first, "");
  assert.equal(await store.swap(key, first, null), undefined);
  assert.ok(await store.swap(key, second, null));
});

test("update loses nothing and keeps the expiry time", async () => {
  const key = newKey();
  await store.put(key, "", { ttl: 600 });
  await Promise.all(Array.from({ length: 8 }, () => store.update(key, value => `${value}x`)));
  const entry = await store.get(key);
  assert.equal(String(entry?.value), "x".repeat(8));
  assert.ok(entry?.expiresAt);
});

test("add is exact and stops at its limits", async () => {
  const key = newKey(), most = Number.MAX_SAFE_INTEGER;
  assert.equal(await store.add(key, most, { ttl: 600 }), most);
  await assert.rejects(store.add(key), error => error instanceof OutOfRange && error.expiresAt instanceof Date);
  assert.equal(await store.add(key, -most), 0);
  await assert.rejects(store.add(key, -1, { min: 0 }), OutOfRange);
  await store.put(key, "text");
  await assert.rejects(store.add(key), { code: "not-a-number" });
});

test("merge returns the new JSON of any size", async () => {
  const key = newKey(), c = "x".repeat(70_000);
  await store.merge(key, { a: 1, b: 2 });
  assert.deepEqual(await store.merge(key, { a: null }), { b: 2 });
  assert.deepEqual(await store.merge(key, { c }), { b: 2, c });
});

test("lock outlasts its ttl, and fences ascend", async () => {
  const key = newKey();
  const first = await store.lock(key, async lock => {
    await assert.rejects(store.lock(key, () => {}, { wait: 4 }), { name: "TimeoutError" });
    assert.ok(lock.held);
    return lock;
  }, { ttl: 3 });
  assert.ok(!first.held);
  assert.ok(await store.lock(key, lock => lock.fence, { wait: 0 }) > first.fence);
});

test("lost lock is reported and spares the next holder", async () => {
  const key = newKey();
  await assert.rejects(store.lock(key, lock => Promise.all([once(lock.signal, "abort"), store.put(key, "next")]), { ttl: 3 }), LockLost);
  assert.equal(String((await store.get(key))?.value), "next");
});

test("watch begins with the current state and ends with its signal", async () => {
  const prefix = newKey(), seen = [], stop = new AbortController();
  await store.put(`${prefix}a`, "1");
  for await (const change of store.watch(prefix, { signal: stop.signal })) {
    if (change.kind === "synced" && seen.length > 1) continue;
    seen.push(change.kind === "put" ? String(change.value) : change.kind);
    if (seen.length === 2) await store.put(`${prefix}b`, "2");
    if (seen.length === 3) await store.delete(`${prefix}a`);
    if (seen.length === 4) stop.abort();
  }
  assert.deepEqual(seen, ["1", "synced", "2", "delete"]);
});

test("silent node is skipped or times out", async () => {
  const server = createServer(socket => socket.unref().on("error", () => {})).listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  const silent = `127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}`;
  await connect({ attemptTimeout: 1 }, `${silent},${nodes}`).put(newKey(), "a");
  await assert.rejects(connect({ timeout: 0.2 }, `http://${silent}`).put(newKey(), "b"), { code: "unreachable", mayBeApplied: true });
});

test("permanent errors have their reason", async () => {
  await assert.rejects(connect({ token: undefined }).get(newKey()), { status: 401 });
  await assert.rejects(connect({ caFile: undefined }).get(newKey()), { code: "untrusted" });
  await assert.rejects(store.watch("other/").next(), { status: 403 });
  await assert.rejects(store.put(newKey(), Buffer.alloc(2 ** 20 + 1)), { status: 413 });
  assert.throws(() => new Store([]), RangeError);
});
