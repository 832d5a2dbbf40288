// The waiters of a lock are served in turn, whichever node they ask.

import assert from "node:assert/strict";
import test from "node:test";
import { testCluster } from "a3-store/testing";

test("waiters at three nodes", async (t) => {
  const cluster = await testCluster(t);
  const stores = [1, 2, 3].map((node) => cluster.connect({ nodes: [node], timeout: 30 }));

  for (const workerCount of [10, 100]) {
    await t.test(`${workerCount} workers that retake a lock are served in turn`, async () => {
      let turns = 0;
      let mostPassed = 0;
      async function work(store) {
        for (let round = 0; round < 4; round++) {
          const turnsBefore = turns;
          await store.lock(`turns/${workerCount}`, () => {
            // Workers join the line only once they have connected.
            if (round) mostPassed = Math.max(mostPassed, turns - turnsBefore);
            turns++;
          });
        }
      }

      await Promise.all(Array.from({ length: workerCount }, (_, n) => work(stores[n % 3])));

      t.diagnostic(`at most ${mostPassed} turns passed one of ${workerCount} workers`);
      // On a busy machine, a turn may lapse before it is used.
      assert.ok(mostPassed <= 1.5 * workerCount, `${mostPassed} turns passed a waiter`);
    });
  }

  await t.test("a waiter that waits for longer than its ttl gets a valid lock", async () => {
    await stores[0].put("long", "another holder", { ttl: 4 });

    await stores[1].lock("long", async (lock) => {
      assert.equal((await stores[2].get("long")).text(), "waiter");
      assert.ok(lock.held);
    }, { ttl: 3, holder: "waiter" });
  });

  await t.test("a closed waiter does not get the lock", async () => {
    await stores[0].lock("closed", async () => {
      const waiter = assert.rejects(stores[1].lock("closed", () => assert.fail(), { ttl: 600 }), { code: "closed" });
      await assert.rejects(stores[2].lock("closed", () => assert.fail(), { wait: 0.2 }), { name: "TimeoutError" });
      await stores[1].close();
      await waiter;
    });

    assert.ok(await stores[2].lock("closed", (lock) => lock.held, { wait: 30 }));
  });
});
