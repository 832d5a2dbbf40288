// The writes that follow a lost response, and slow uploads.

import assert from "node:assert/strict";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "a3-store";
import { Cluster } from "a3-store/testing";
import { numbered, serve } from "./helpers.mjs";

const relaxed = { timeout: 30, onWarning() {} };

/** Returns a client whose write of "draft" has just lost a response. */
async function afterLostResponse(t, options) {
  const cluster = await Cluster.start({ nodes: 1 });
  t.after(() => cluster.close());
  const store = cluster.connect({ ...relaxed, ...options });
  await cluster.drop(1);
  await store.put("draft", "0");
  return store;
}

test("the last draft wins after a lost response, and the wait is logged", async t => {
  const warnings = [];
  const store = await afterLostResponse(t, { onWarning: text => warnings.push(text) });

  const saves = [];
  for (const draft of numbered("draft ", 6)) {
    saves.push(store.put("draft", draft));
    await sleep(250);
  }
  await Promise.all(saves);

  assert.equal((await store.get("draft")).text(), "draft 5");
  assert.match(warnings.join(), /earlier write/);
});

test("a busy key orders its first 256 writes, and completes the others", async t => {
  const store = await afterLostResponse(t);

  const sums = await Promise.all(Array.from({ length: 400 }, () => store.add("draft")));

  assert.deepEqual(sums.slice(0, 256), Array.from({ length: 256 }, (_, n) => n + 1));
  assert.equal(Math.max(...sums), 400);
});

test("a held batch keeps its place on its other keys, even if a write behind it gives up", async t => {
  const store = await afterLostResponse(t);

  await Promise.all([
    store.putMany({ draft: "old", title: "old" }),
    assert.rejects(store.put("title", "hasty", { timeout: 0.1 }), { message: /earlier write/, mayBeApplied: false }),
    store.put("title", "new"),
  ]);

  assert.equal((await store.get("title")).text(), "new");
});

test("a key is held only in its own cluster, and close ends the wait", async t => {
  const store = await afterLostResponse(t, { timeout: 300, attemptTimeout: 100 });
  const other = await Cluster.start({ nodes: 1 });
  t.after(() => other.close());

  await other.connect().put("draft", "free", { timeout: 30 });

  const held = ["1", "2"].map(draft => assert.rejects(store.put("draft", draft), { code: "closed" }));
  await Promise.all([store.close(), ...held]);
});

test("only a large upload that times out names attemptTimeout", async t => {
  const store = connect(await serve(t, () => {}), { timeout: 0.3 });

  await assert.rejects(store.put("large", "x".repeat(500_000)), /attemptTimeout/);
  await assert.rejects(store.put("small", "x"), /timed out$/);
});
