// Ranges of keys: listing them, and deleting them. Run it beside `a3 dev`.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { collect, numbered, serve } from "./helpers.mjs";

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

test("bounds apply in both directions across pages", async () => {
  const keys = numbered("bounds/", 1010).sort();
  await putKeys(keys);
  const bounds = { after: keys[2], before: keys.at(-2) };

  const latest = await collect(store.list("bounds/", { before: bounds.before, reverse: true, limit: 2 }));

  assert.deepEqual(latest.map((entry) => entry.key), [keys.at(-3), keys.at(-4)]);
  assert.deepEqual(await collect(store.keys("bounds/", bounds)), keys.slice(3, -2));
  assert.deepEqual(await collect(store.keys("bounds/", { ...bounds, reverse: true })), keys.slice(3, -2).reverse());
});

test("keys include folders in byte order", async () => {
  // In the order of strings, the last two would be the other way round.
  const names = ["a", "a/", "b", "\udc80/", "é"].map((name) => `tree/${name}`);
  await putKeys([...names.map((name) => name.replace(/\/$/, "/1")), "tree/a/2"]);
  const level = (options) => collect(store.keys("tree/", { delimiter: "/", ...options }));

  assert.deepEqual(await level({}), names);
  assert.deepEqual(await level({ limit: 2 }), names.slice(0, 2));
  assert.deepEqual(await level({ reverse: true }), [...names].reverse());
});

test("entries skip folders without counting them", async () => {
  await putKeys([...numbered("files/", 20).map((folder) => `${folder}/file`), ...numbered("files/z", 4)]);

  const entries = await collect(store.list("files/", { delimiter: "/", limit: 2 }));

  assert.deepEqual(entries.map((entry) => entry.key), ["files/z0", "files/z1"]);
});

test("an empty upper bound is not taken for none", () => {
  assert.throws(() => store.keys("", { before: "" }), /before must be a non-empty string/);
});

test("a listing asks for an upgrade if the node cannot reverse it", async (t) => {
  const address = await serve(t, (_request, response) => {
    response.writeHead(400, { "Content-Type": "application/problem+json" });
    response.end(JSON.stringify({ code: "bad-parameters", detail: "reverse: unknown" }));
  });

  await assert.rejects(collect(connect(address).keys("", { reverse: true })), /upgrade the nodes first/);
});

test("a damaged key is left out only if it has been deleted", async (t) => {
  const address = await serve(t, ({ url }, response) => {
    const prefix = new URLSearchParams(url.split("?")[1]).get("prefix");
    const type = prefix ? "application/json" : "application/problem+json";
    const headers = { "Content-Type": type, "X-Request-Id": "1" };
    if (url.startsWith("/kv/deleted")) headers["A3-Version"] = "0000000000000001-1-0";

    response.writeHead(prefix ? 200 : 404, headers);
    const page = { items: [{ key: prefix, damaged: true }], next: null };
    response.end(JSON.stringify(prefix ? page : { code: "no-such-key" }));
  });
  const client = connect(address);

  assert.deepEqual(await collect(client.list("deleted")), []);
  await assert.rejects(collect(client.list("lost")), { code: "store-damaged" });
});
