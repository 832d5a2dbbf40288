// What must hold with every supported version of Keyv. `tests/system/run js-client keyv-versions` runs it.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { KeyvStore } from "a3-store/keyv";
import Keyv from "keyv";
import { collect } from "./helpers.mjs";

const store = connect({ timeout: 30 });
const open = options => new Keyv({ store: new KeyvStore({ store }), ...options });

test("the README's example writes to the cluster", async () => {
  await import("./readme.mjs");
  assert.equal(await open().get("greeting"), "hello");
});

test("clear and iterator stay within their namespace", async () => {
  const caches = [open(), open({ namespace: "a" }), open({ namespace: "a::b" })];
  for (const cache of caches) await cache.set("k", 1);

  for (const cache of caches) {
    assert.equal(await cache.get("k"), 1);
    await cache.clear();
    assert.deepEqual(await collect(cache.iterator()), []);
  }
});

test("delete accepts several keys", async () => {
  const cache = open({ namespace: "delete" });
  for (const key of "abc") await cache.set(key, 1);

  assert.ok(await cache.delete(["a", "b"]));
  assert.deepEqual(await collect(cache.iterator()), [["c", 1]]);
});

test("setMany keeps the lifetime of each key", { skip: !Keyv.prototype.setMany }, async () => {
  const cache = open({ namespace: "many" });
  assert.deepEqual(await cache.setMany([{ key: "a", value: 1, ttl: 3_600_000 }, { key: "b", value: 2 }]), [true, true]);

  const [a, b] = await collect(store.list("keyv/many/"));
  assert.equal(Math.round((a.expiresAt - Date.now()) / 3_600_000), 1);
  assert.equal(b.expiresAt, undefined);
  assert.deepEqual(await cache.hasMany(["a", "c"]), [true, false]);
});

test("batches run the hooks of Keyv 5", { skip: !new Keyv().hooks?.addHandler }, async () => {
  const cache = open({ namespace: "hooks" });
  const hooks = ["preSet", "postSet", "preDelete", "postDelete"];
  const calls = [];
  for (const hook of hooks) cache.hooks.addHandler(hook, () => calls.push(hook));

  await cache.setMany([{ key: "a", value: 1 }]);
  await cache.deleteMany(["a"]);
  assert.deepEqual(calls, hooks);
});

test("deleteMany reports each key with Keyv 6", { skip: !Keyv.prototype.setStore }, async () => {
  const cache = open({ namespace: "results" });
  await cache.set("a", 1);
  assert.deepEqual(await cache.deleteMany(["a", "b"]), [true, false]);
});
