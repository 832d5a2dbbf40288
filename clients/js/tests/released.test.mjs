// Habits of programs for version 0.3.0, which its tests do not show.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import test from "node:test";
import { Store } from "a3-store";

const { A3_HOST: nodes = "", A3_TOKEN: token, A3_CA_FILE: caFile } = process.env;
const configuration = { token, caFile, port: 8000 };

test("swap keeps its condition if a subclass replaces put", async () => {
  class Expiring extends Store {
    put(/** @type {string} */ key, /** @type {string} */ value) { return super.put(key, value, { ttl: 60 }); }
  }
  const store = new Expiring(nodes, configuration), key = `test/${randomUUID()}`;
  assert.ok(await store.swap(key, undefined, "a"));
  assert.equal(await store.swap(key, undefined, "b"), undefined);
});

test("close leaves the lock to work that is running", async () => {
  const store = new Store(nodes, configuration), key = `test/${randomUUID()}`;
  await store.lock(key, async lock => {
    await store.close();
    assert.ok(lock.held && await store.get(key));
  });
  assert.equal(await store.get(key), undefined);
});
