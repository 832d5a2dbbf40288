// Tests of the cluster for tests. `tests/system/run testing faults` runs them.

import assert from "node:assert/strict";
import test from "node:test";
import { Cluster, testCluster } from "a3-store/testing";

test("each fault heals alone", async t => {
  const cluster = await testCluster(t, { secure: true }), store = cluster.connect({ timeout: 30 });
  // The nodes and the faults, without the process IDs.
  const state = async () => (await cluster.run("dev", "ls")).replace(/ +\d+ +/g, " ").split(/\s+/);
  await cluster.slow(1, 0.001);
  const before = await state();
  const faults = [
    () => cluster.kill(1), () => cluster.stop(1), () => cluster.pause(1), () => cluster.cut(1), () => cluster.cut(1, 2),
    () => cluster.clock(1, -90), () => cluster.fill(1), () => cluster.freeze(1), () => cluster.drop(),
  ];
  for (const [index, fault] of faults.entries()) {
    await fault().during(async () => {
      assert.notDeepEqual(await state(), before, String(fault));
      assert.equal(await store.add("count"), index + 1);
    });
    assert.deepEqual(await state(), before, String(fault));
  }
});

test("mistakes are named", async t => {
  const cluster = await testCluster(t, { nodes: 1 });
  await assert.rejects(cluster.kill(4), /no node n4/);
  assert.throws(() => cluster.connect({ nodes: [0] }), RangeError);
  await assert.rejects(Cluster.start({ settings: { DEFAULT_TTL: "soon" } }), /DEFAULT_TTL/);
});

test("groups are cut apart", async t => {
  const cluster = await testCluster(t, { nodes: 5 });
  const state = async () => (await cluster.run("dev", "ls")).replace(/ +\d+ +/g, " ").split(/\s+/);
  const before = await state();
  await cluster.run("dev", "cut", "1,2", "3,4,5");
  const expected = await state();
  await cluster.heal();

  for (const groups of [[[1, 2], [3, 4, 5]], [[1, 2], 3, [4, 5]], [[1, 2]]]) {
    await cluster.cut(...groups).during(async () => assert.deepEqual(await state(), expected));
    assert.deepEqual(await state(), before);
  }
});
