import assert from "node:assert/strict";
import test from "node:test";
import { testCluster } from "a3-store/testing";

test("a value that is written at node 1 is read at all three", async (t) => {
  const cluster = await testCluster(t, { copies: 2 });
  await cluster.connect({ nodes: [1] }).put("name", "anas");
  for (const node of [1, 2, 3]) {
    const entry = await cluster.connect({ nodes: [node] }).get("name");
    assert.equal(entry?.text(), "anas");
  }
});
