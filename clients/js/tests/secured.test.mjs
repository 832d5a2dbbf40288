// Streams over TLS, which older versions of Node.js do not end when their socket is reset.

import assert from "node:assert/strict";
import test from "node:test";
import { Cluster } from "a3-store/testing";
import { eventually } from "./helpers.mjs";

const relaxed = { timeout: 30, onWarning() {} };

async function securedCluster(t, options) {
  const cluster = await Cluster.start({ secure: true, ...options });
  t.after(() => cluster.close());
  return cluster;
}

test("an aborted watch ends", async (t) => {
  const cluster = await securedCluster(t, { nodes: 1 });
  const store = cluster.connect(relaxed);
  const controller = new AbortController();
  const keys = [];
  let hasEnded = false;
  (async () => {
    for await (const { key } of store.watch("", { signal: controller.signal })) keys.push(key);
    hasEnded = true;
  })();
  await eventually(async () => (await store.put("seen", "")) && keys.length);

  // Once a later read has finished, the watch is waiting for its stream again.
  await store.get("seen", { consistency: "linearizable" });
  controller.abort();

  await eventually(() => hasEnded);
});

test("a mirror leaves a paused node", async (t) => {
  const cluster = await securedCluster(t);
  const others = cluster.connect({ ...relaxed, nodes: [2, 3] });
  const mirror = await cluster.connect({ ...relaxed, nodes: [1, 2, 3] }).mirror("flags/");
  await others.put("flags/dark", "before");
  await eventually(() => mirror.has("flags/dark"));

  await cluster.pause(1);
  await others.put("flags/dark", "after");

  await eventually(() => mirror.get("flags/dark").text() === "after", 60);
  assert.equal(mirror.size, 1);
});
