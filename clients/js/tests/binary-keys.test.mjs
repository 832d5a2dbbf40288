// Keys that are not UTF-8. Run it beside `a3 dev`.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { collect, eventually } from "./helpers.mjs";

const store = connect({ timeout: 30 });
const urlOf = (path) => `${process.env.A3_HOST.split(",")[0]}/kv/${path}`;
const putRaw = (path) => fetch(urlOf(path), { method: "PUT", body: path });

// Percent-encoded keys in byte order, each with the string that Python's `surrogateescape` gives.
const KEYS = [
  ["a", "a"],
  ["%C0%80", "\udcc0\udc80"],
  ["%C3%A9%FF%F0%9F%92%80%80", "é\udcff💀\udc80"],
  ["%E2%82", "\udce2\udc82"],
  ["%ED%A0%80", "\udced\udca0\udc80"],
  ["%EF%BB%BF%EF%BF%BD%FE", "\ufeff\ufffd\udcfe"],
  ["%F4%90%80%80", "\udcf4\udc90\udc80\udc80"],
  ["%FF", "\udcff"],
];

test("a listing has every key, and reads accept what it returns", async () => {
  const keys = KEYS.map(([, key]) => `list/${key}`);
  const pairs = KEYS.map(([path, key]) => [`list/${key}`, `list/${path}`]);
  for (const [, path] of pairs) await putRaw(path);

  const pairsOf = (entries) => [...entries].map((entry) => [entry.key, entry.text()]);
  assert.deepEqual(await collect(store.keys("list/")), keys);
  assert.deepEqual(pairsOf(await collect(store.list("list/"))), pairs);
  assert.deepEqual(pairsOf((await store.getMany(keys)).values()), pairs);
  assert.deepEqual(pairsOf(await Promise.all(keys.map((key) => store.get(key)))), pairs);
  assert.deepEqual(await collect(store.keys("list/", { after: keys[3] })), keys.slice(4));
  assert.deepEqual(await collect(store.keys("list/\udcff")), ["list/\udcff"]);
});

test("writes reach the exact bytes", async () => {
  const longKey = `write/${"\udcff".repeat(1018)}`;
  await store.put("write/\udcfd", "one");
  const versions = await store.putMany([["write/\udcfe", "many"], [longKey, "long"]]);

  assert.deepEqual([...versions.keys()], ["write/\udcfe", longKey]);
  assert.equal(await (await fetch(urlOf("write/%FD"))).text(), "one");
  assert.equal(await (await fetch(urlOf("write/%FE"))).text(), "many");

  await store.delete("write/\udcfd");
  assert.equal(await store.deletePrefix("write/"), 2);
  assert.deepEqual(await collect(store.keys("write/")), []);
});

test("a mirror follows every key", async (t) => {
  await putRaw("mirror/%FE");
  const mirror = await store.mirror("mirror/");
  t.after(() => mirror.close());
  assert.deepEqual([...mirror.keys()], ["mirror/\udcfe"]);

  await putRaw("mirror/%FF");
  await fetch(urlOf("mirror/%FE"), { method: "DELETE" });

  await eventually(() => [...mirror.keys()].join() === "mirror/\udcff");
});

test("a string that no listing could return is not a key", async () => {
  // The last one spells the bytes of "é", which would give one key two names.
  for (const key of ["\ud83d", "\udc7f", "\udd00", "\udcc3\udca9"]) await assert.rejects(store.get(key), RangeError);
});
