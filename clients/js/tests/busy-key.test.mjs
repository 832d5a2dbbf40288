// Many writes of one key after a lost response.

import assert from "node:assert/strict";
import test from "node:test";
import { Cluster } from "a3-store/testing";
import { numbered } from "./helpers.mjs";

async function afterLostResponse(t, delay) {
  const cluster = await Cluster.start();
  t.after(() => cluster.close());
  const store = cluster.connect({ nodes: [1], timeout: 30, attemptTimeout: 3, onWarning() {} });
  if (delay) await cluster.slow(1, delay);
  await cluster.drop(1);
  await store.put("draft", "0");
  return store;
}

test("a long queue of puts overlaps, and the last one wins", async t => {
  const delay = 0.1;
  const store = await afterLostResponse(t, delay);
  const drafts = numbered("", 200);
  const startedAt = performance.now();

  const versions = await Promise.all(drafts.map(draft => store.put("draft", draft)));

  assert.ok(performance.now() - startedAt < 1000 * delay * drafts.length, "the puts were sent one at a time");
  assert.equal(new Set(versions).size, drafts.length);
  assert.equal((await store.get("draft")).text(), "199");
});

test("other writes keep their place among many puts", async t => {
  const store = await afterLostResponse(t);
  const putAll = prefix => Promise.all(numbered(prefix, 30).map(draft => store.put("draft", draft, { consistency: "linearizable" })));

  const [, sum] = await Promise.all([putAll("1"), store.add("draft"), putAll("2")]);

  assert.equal(sum, 130);
  assert.equal((await store.get("draft")).text(), "229");
});

test("a put that is rejected at once leaves the last value in charge", async t => {
  const store = await afterLostResponse(t);
  const puts = numbered("", 30).map(draft => store.put("draft", draft));

  await assert.rejects(store.put("draft", "impatient", { timeout: 0.01 }), /was not sent/);

  await Promise.all(puts);
  assert.equal((await store.get("draft")).text(), "29");
});

test("deletes overlap with puts, and a final delete wins", async t => {
  const delay = 0.1;
  const store = await afterLostResponse(t, delay);
  const drafts = numbered("", 200);
  const startedAt = performance.now();

  await Promise.all(drafts.map(draft => (draft.endsWith("9") ? store.delete("draft") : store.put("draft", draft))));

  assert.ok(performance.now() - startedAt < 1000 * delay * drafts.length, "the writes were sent one at a time");
  assert.equal(await store.get("draft"), undefined);
});

test("a conditional delete keeps its place among many puts", async t => {
  const store = await afterLostResponse(t);
  const { version } = await store.get("draft");
  const putAll = prefix => Promise.all(numbered(prefix, 30).map(draft => store.put("draft", draft)));

  const [versions, rejection] = await Promise.all([
    putAll("1"),
    store.delete("draft", { ifMatch: version }).catch(error => error),
    putAll("2"),
  ]);

  assert.equal(rejection.version, versions.at(-1));
});

test("a delete never overtakes a put", async t => {
  const store = await afterLostResponse(t);
  const slowPuts = numbered("", 20).map(() => store.put("draft", "x".repeat(500_000)));
  const deletion = store.delete("draft");
  // This put supersedes all the others, and then fails.
  const tooLarge = store.put("draft", "x".repeat(5_000_000));

  await Promise.all([...slowPuts, deletion, assert.rejects(tooLarge, { status: 413 })]);

  assert.equal(await store.exists("draft"), false);
});
