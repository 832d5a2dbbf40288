// Entries of released clients. `tests/system/run js-client keyv-upgrade` unpacks those and runs this.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { KeyvStore } from "a3-store/keyv";
import Keyv from "keyv";
import { KeyvStore as KeyvStore050 } from "./0.5.0/keyv.js";
import { KeyvStore as KeyvStore060 } from "./0.6.0/keyv.js";
import { collect } from "./helpers.mjs";

const isKeyv6 = Boolean(Keyv.prototype.setStore);
const store = connect({ timeout: 30 });
const keys = ["plain", "with::separator", "a/b", "long".repeat(2000)];

const open = (t, Adapter, namespace) => new Keyv({ store: new Adapter({ prefix: `${t.name}/` }), ...(namespace && { namespace }) });

function migrate(t, namespace) {
  const adapter = new KeyvStore({ store, prefix: `${t.name}/` });
  adapter.namespace = namespace;
  return adapter.migrateNamespace();
}

for (const [release, Released] of [["0.5.0", KeyvStore050], ["0.6.0", KeyvStore060]]) {
  test(`entries of ${release} keep their values and lifetimes`, async t => {
    const namespaces = ["a::b", "a", "my users", undefined];
    for (const namespace of namespaces)
      for (const key of keys) await open(t, Released, namespace).set(key, `${namespace} ${key}`, 3_600_000);

    if (isKeyv6 && release === "0.5.0") for (const namespace of namespaces) await migrate(t, namespace);

    for (const namespace of namespaces)
      assert.deepEqual(await open(t, KeyvStore, namespace).get(keys), keys.map(key => `${namespace} ${key}`));
    const entries = await collect(store.list(`${t.name}/`));
    assert.equal(entries.length, namespaces.length * keys.length);
    for (const { expiresAt } of entries) assert.equal(Math.round((expiresAt - Date.now()) / 3_600_000), 1);
  });
}

test("a migration undoes no write or delete, even if it is repeated", async t => {
  const names = ["kept", "replaced", "deleted before", "deleted after"];
  for (const key of names) await open(t, KeyvStore050, "a").set(key, "old");
  await open(t, KeyvStore060, "a").set("replaced", "new");
  await open(t, KeyvStore060, "a").delete("deleted before");
  const cache = open(t, KeyvStore, "a");

  assert.equal(await migrate(t, "a"), isKeyv6 ? 2 : 0);
  await cache.delete("deleted after");
  assert.equal(await migrate(t, "a"), 0);

  assert.deepEqual(await cache.get(names), ["old", "new", undefined, undefined]);
});

test("an adapter warns once a second cache shares its namespace", { skip: !isKeyv6 }, async () => {
  const warnings = [];
  const adapter = new KeyvStore({ store: connect({ timeout: 30, onWarning: text => warnings.push(text) }) });

  await new Keyv({ store: adapter, namespace: "a" }).get("k");
  assert.doesNotMatch(warnings.join(), /its own KeyvStore/);

  await new Keyv({ store: adapter }).get("k");
  assert.match(warnings.join(), /its own KeyvStore/);
});
