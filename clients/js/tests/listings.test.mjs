// Ranges of keys: listing them, and deleting them. Run it beside `a3 dev`.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { collect, numbered } from "./helpers.mjs";

const store = connect({ timeout: 30 });
const putKeys = (keys) => store.putMany(keys.map((key) => [key, "value"]));

test("a listing starts after a key and continues across pages", async () => {
  const keys = numbered("pages/", 1010).sort();
  await putKeys(keys);

  const entries = await collect(store.list("pages/", { after: keys[2], limit: 2 }));

  assert.deepEqual(entries.map((entry) => entry.key), keys.slice(3, 5));
  assert.deepEqual(await collect(store.keys("pages/", { after: keys[2] })), keys.slice(3));
});

test("`after` may be any text", async () => {
  const keys = ["jobs/a", "jobs/b &+é", "jobs/c"];
  const keysAfter = (after) => collect(store.keys("jobs/", { after }));
  await putKeys(keys);

  assert.deepEqual(await keysAfter("jobs/b"), keys.slice(1));
  assert.deepEqual(await keysAfter(keys[1]), keys.slice(2));
  assert.deepEqual(await keysAfter(""), keys);
  assert.deepEqual(await keysAfter("!"), keys);
  assert.deepEqual(await keysAfter("~"), []);
  assert.throws(() => store.keys("jobs/", { after: 1 }), /after must be text/);
});

test("deleteMany deletes only the given keys", async () => {
  const [kept, ...deleted] = numbered("many/\udcff", 1002);
  await putKeys([kept, ...deleted]);
  const receipts = [];

  await store.deleteMany([]);
  await store.deleteMany([...deleted, deleted[0], "many/absent"], { onReceipt: (receipt) => receipts.push(receipt) });

  assert.deepEqual(await collect(store.keys("many/")), [kept]);
  assert.equal(receipts.length, deleted.length + 1);
});

test("deleteMany checks all keys first", async () => {
  await store.put("checked", "value");

  await assert.rejects(store.deleteMany("checked"), /must be an array/);
  await assert.rejects(store.deleteMany(["checked", "k".repeat(1025)]), /1024 bytes/);

  assert.ok(await store.exists("checked"));
});
