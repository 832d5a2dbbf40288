// Slow tests of the installed package, each with a cluster of its own.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { request as forward } from "node:http";
import { pipeline } from "node:stream";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "a3-store";
import { testCluster } from "a3-store/testing";
import { checkSession, eventually, numbered, serve } from "./helpers.mjs";

const keys = numbered("k/", 54), quiet = { onWarning() {} };

async function timed(t, what, work) {
  const begin = Date.now();
  await work();
  t.diagnostic(`${what}: ${Date.now() - begin} ms`);
}

for (const node of [1, 2, 3]) {
  test(`two copies serve without node ${node}`, async t => {
    const cluster = await testCluster(t, { copies: 2 }), store = cluster.connect(quiet);
    for (const key of keys) await store.put(key, "old");
    await cluster.kill(node);
    await timed(t, "all reads and writes", async () => {
      for (const key of keys) {
        assert.equal((await store.get(key)).text(), "old");
        await store.put(key, "new");
      }
    });
    await Promise.all(numbered("s", 9).map(id => checkSession(store, id)));
    await timed(t, "errors", async () => {
      const results = await Promise.allSettled(keys.slice(0, 9).flatMap(key => [store.add(`add/${key}`), store.lock(`lock/${key}`, () => {})]));
      assert.deepEqual(new Set(results.flatMap(({ reason }) => reason?.code ?? [])), new Set(["unavailable"]));
    });
  });
}

for (const [fault, ...more] of [["kill"], ["pause"], ["cut"], ["slow", 0.1], ["slow", 0.4], ["slow", 2], ["freeze"], ["fill"], ["drop"]]) {
  test(`three copies serve, and mirrors follow: ${fault} ${more}`, async t => {
    // The other nodes forward additions to a slow one until they notice it, which can outlast the default timeout.
    const cluster = await testCluster(t), store = cluster.connect({ timeout: fault === "slow" ? 10 : undefined });
    const mirrors = await Promise.all([[1, 2, 3], [2, 3, 1]].map(nodes => cluster.connect({ nodes }).mirror("k/")));
    for (const key of keys) await store.add(key);
    await cluster[fault](1, ...more);
    await timed(t, "calls", () => Promise.all([
      ...keys.map(async key => assert.equal(await store.add(key), 2)),
      cluster.connect().putMany(keys.map(key => [`many/${key}`, ""])),
      checkSession(cluster.connect(), "id"),
    ]));
    await timed(t, "mirrors", () => eventually(() => mirrors.every(map => !map.stale && keys.every(key => map.get(key)?.json() === 2)), 15));
  });
}

for (const fault of ["pause", "cut"]) {
  test(`SIGTERM ends a leader, and frees its locks: ${fault}`, async t => {
    const cluster = await testCluster(t, { secure: true }), others = cluster.connect({ nodes: [2, 3] }), locks = keys.slice(0, 6);
    const child = spawn(process.execPath, ["-e", `
      const store = require("a3-store").connect();
      process.once("SIGTERM", () => store.close());
      store.mirror("flags/").then(() => ${JSON.stringify(locks)}.forEach(key => store.elect(key, undefined, { ttl: 600 })));
    `], { env: { ...process.env, ...cluster.env }, stdio: "inherit" });
    t.after(() => child.kill("SIGKILL"));
    await eventually(async () => (await others.getMany(locks)).size === locks.length);
    await cluster[fault](1);
    child.kill();
    await timed(t, "exit", async () => assert.deepEqual(await once(child, "exit"), [0, null]));
    await timed(t, "free", () => eventually(async () => !(await others.getMany(locks)).size));
  });
}

test("a rolling restart costs neither a call nor a lock", async t => {
  const cluster = await testCluster(t), store = cluster.connect();
  await store.lock("lock", async () => {
    await Promise.all(numbered("k", 64).map(key => store.put(key, "v")));
    for (const node of [1, 2, 3]) await cluster.stop(node).during(() => {});
    await timed(t, "next call", async () => assert.ok(await store.exists("k1")));
  }, { ttl: 9 });
});

test("a holder and a waiter outlast a lost majority", async t => {
  const cluster = await testCluster(t), store = cluster.connect(quiet), flags = await store.mirror("flags/");
  let waiter;
  const fence = await store.lock("lock", async lock => {
    waiter = store.lock("lock", next => next.fence);
    await store.add("time-for-the-waiter");
    await cluster.kill(2);
    await cluster.kill(3);
    await sleep(18_000); // The outage covers a renewal and the client's timeout.
    assert.ok(flags.stale);
    await cluster.heal();
    await eventually(async () => !flags.stale && (await store.get("lock")).expiresAt > Date.now() + 20_000);
    return lock.fence;
  }, { ttl: 36 });
  assert.ok(await waiter > fence);
});

test("a mirror follows into a cluster with older versions", async t => {
  const older = await testCluster(t), newer = await testCluster(t);
  await older.connect().putMany({ a: "older", c: "older" });
  await older.connect().delete("b");
  await newer.connect().putMany({ a: "newer", b: "newer" });
  let cluster = newer;
  const store = connect(await serve(t, (request, response) => {
    request.pipe(forward(cluster.addresses[0] + request.url, { method: request.method, headers: request.headers },
      reply => pipeline(reply, response.writeHead(reply.statusCode, reply.headers), () => {})).on("error", () => response.destroy()));
  }));
  t.after(() => store.close());
  const map = await store.mirror("");
  cluster = older;
  await newer.kill(1);
  await eventually(() => String([...map].map(([key, entry]) => `${key}=${entry.text()}`)) === "a=older,c=older");
});

test("values beyond the size of a batch", async t => {
  const store = (await testCluster(t)).connect({ timeout: 60, attemptTimeout: 20 });
  const large = keys.slice(0, 24), value = Buffer.alloc(2 ** 20, 200);
  await store.putMany(large.map(key => [key, value]));
  assert.deepEqual([...(await store.getMany(large)).values()].map(entry => value.equals(entry.value)), large.map(() => true));
  await assert.rejects(store.putMany({ small: "", huge: "x".repeat(2 ** 20 + 1) }), { status: 413, mayBeApplied: true });
});
