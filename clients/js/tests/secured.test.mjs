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
  const watch = store.watch("flags/", { signal: controller.signal });
  assert.equal((await watch.next()).value.kind, "synced");

  // By the time this read returns, the watch is waiting for its stream.
  let hasEnded = false;
  watch.next().then(({ done }) => (hasEnded = done));
  await store.get("other");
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
