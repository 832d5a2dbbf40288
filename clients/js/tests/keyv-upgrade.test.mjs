// Entries of released clients. `tests/system/run js-client keyv-upgrade` provides the exports of what
// tests/released/fill-keyv.mjs stored with each release.

import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { basename } from "node:path";
import test from "node:test";
import { connect } from "a3-store";
import { KeyvStore } from "a3-store/keyv";
import { testCluster } from "a3-store/testing";
import Keyv from "keyv";
import { collect } from "./helpers.mjs";

const isKeyv6 = Boolean(Keyv.prototype.setStore);
const namespaces = ["a::b", "a", "my users", undefined];
const keys = ["plain", "with::separator", "a/b", "long".repeat(2000)];

/** Returns a client for a new cluster with the entries of a release. */
async function storeOf(t, release) {
  const cluster = await testCluster(t, { nodes: 1 });
  await cluster.run("import", `exports/${release}.ndjson`);
  return cluster.connect({ timeout: 30 });
}

const open = (store, namespace) => new Keyv({ store: new KeyvStore({ store }), ...(namespace && { namespace }) });

function migrate(store, namespace) {
  const adapter = new KeyvStore({ store });
  adapter.namespace = namespace;
  return adapter.migrateNamespace();
}

for (const release of readdirSync("exports").map(file => basename(file, ".ndjson"))) {
  test(`entries of ${release} keep their values and lifetimes`, async t => {
    const store = await storeOf(t, release);
    const [firstLine] = readFileSync(`exports/${release}.ndjson`, "utf8").split("\n");
    const expiry = JSON.parse(firstLine).expires_at_ms;

    if (isKeyv6 && release === "0.5.0") for (const namespace of namespaces) await migrate(store, namespace);

    for (const namespace of namespaces)
      assert.deepEqual(await open(store, namespace).get(keys), keys.map(key => `${namespace} ${key}`));
    const entries = await collect(store.list("keyv/"));
    assert.equal(entries.length, namespaces.length * keys.length);
    for (const { expiresAt } of entries) assert.ok(Math.abs(expiresAt - expiry) < 600_000, String(expiresAt));
  });
}

test("a migration undoes no write or delete, even if it is repeated", async t => {
  const store = await storeOf(t, "0.5.0");
  const [kept, replaced, deletedBefore, deletedAfter] = keys;
  const cache = open(store, "my users");
  await cache.set(replaced, "new");
  await cache.delete(deletedBefore);

  assert.equal(await migrate(store, "my users"), isKeyv6 ? 2 : 0);
  await cache.delete(deletedAfter);
  assert.equal(await migrate(store, "my users"), 0);

  assert.deepEqual(await cache.get(keys), [`my users ${kept}`, "new", undefined, undefined]);
});

test("an adapter warns once a second cache shares its namespace", { skip: !isKeyv6 }, async t => {
  await testCluster(t, { nodes: 1 });
  const warnings = [];
  const adapter = new KeyvStore({ store: connect({ timeout: 30, onWarning: text => warnings.push(text) }) });

  await new Keyv({ store: adapter, namespace: "a" }).get("k");
  assert.doesNotMatch(warnings.join(), /its own KeyvStore/);

  await new Keyv({ store: adapter }).get("k");
  assert.match(warnings.join(), /its own KeyvStore/);
});
