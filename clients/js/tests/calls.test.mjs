// Quick tests of the installed package. A3_HOST names a new, open cluster with two copies.

import assert from "node:assert/strict";
import { once } from "node:events";
import { request as forward } from "node:http";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import test from "node:test";
import { ConditionFailed, LockLost, Store, connect } from "a3-store";
import { checkSession, collect, eventually, numbered, serve } from "./helpers.mjs";

const [node] = process.env.A3_HOST.split(","), relaxed = { timeout: 30, attemptTimeout: 10, onWarning() {} };
const store = connect(relaxed);

/** A proxy for the first node. It loses the responses that `isLost` chooses. */
const lossy = (t, isLost) => serve(t, (request, response) => {
  request.pipe(forward(node + request.url, { method: request.method, headers: request.headers }, reply => {
    if (isLost(request)) reply.resume();
    else reply.pipe(response.writeHead(reply.statusCode, reply.headers));
  }));
});

async function deadAddress() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return `127.0.0.1:${port}`;
}

test("import and require share the classes", () => {
  assert.equal(createRequire(import.meta.url)("a3-store").Store, Store);
});

test("wrong arguments send nothing", async t => {
  let requests = 0;
  const s = connect(await serve(t, (_, response) => response.end(`${requests++}`)));
  for (const call of [
    () => s.put(undefined, "v"), () => s.get({}), () => s.put("k"), () => s.put("k", "v", 60), () => s.put("k", "v", { EX: 60 }),
    () => s.merge("k", "{}"), () => s.merge("k", []), () => s.merge("k", { a: NaN }), () => s.merge("k", { a: new Date(NaN) }),
    () => s.putJson("k"), () => s.putJson("k", new Map()), () => s.swap("k", "1-1-1"), () => s.touch("k"), () => s.lock("k"),
    () => s.getMany("abc"), () => s.putMany({ a: "1", b: 2 }), () => s.deletePrefix(), () => s.list(null), () => s.elect("k", { ttl: 5 }),
    () => s.put("k", "v", { ifAbsent: true, ifExists: true }), () => connect({ host: "x" }),
    () => s.get(7), () => new Store(node, { port: 8000 }),
  ]) await assert.rejects(async () => call(), TypeError, String(call));
  for (const call of [
    () => s.put("", "v"), () => s.put("k", "v", { ttl: NaN }), () => s.add("k", 0.5), () => s.add("k", 1, { consistency: "one" }),
    () => s.deletePrefix(""), () => s.keys("", { consistency: "linearizable" }), () => s.putMany({ a: "1", ["é".repeat(600)]: "2" }),
  ]) await assert.rejects(async () => call(), RangeError, String(call));
  assert.equal(requests, 0);
});

test("a wrong address is named, and is no missing key", async t => {
  await assert.rejects(connect(await deadAddress(), relaxed).get("k"), /a3 dev/);
  const others = await Promise.all([200, 404].map(status => serve(t, (_, response) => response.writeHead(status).end("hello"))));
  for (const address of [`${node}/wrong`, node.replace("http", "https"), ...others]) {
    for (const call of [s => s.get("k"), s => s.exists("k"), s => s.put("k", ""), s => s.getMany(["k"]), s => s.mirror("k")]) {
      await assert.rejects(call(new Store(address, relaxed)), { code: "wrong-address" }, `${address} ${call}`);
    }
    assert.equal(await connect([address, node], relaxed).get("k"), undefined);
  }
});

test("the error and the warning have the node's advice", async t => {
  const sick = await serve(t, (_, response) => response.writeHead(503).end('{"code":"unavailable","detail":"advice","outcome":"not_applied"}'));
  const warnings = [], client = new Store([sick, await deadAddress()], { timeout: 1, onWarning: text => warnings.push(text) });
  await assert.rejects(client.add("k"), { status: 503, message: /advice/ });
  assert.match(warnings.join(), /advice/);
});

test("a short timeout leaves time for a second node", async t => {
  assert.equal(await new Store([await serve(t, () => {}), node], { ...relaxed, timeout: 2 }).get("k"), undefined);
});

test("a huge value is rejected", async () => {
  for (const size of [10, 10, 40]) await assert.rejects(store.put("huge", Buffer.alloc(size << 20)), { status: 413 });
});

test("dots in keys stay", async () => {
  const keys = [".", "..", "%2e", "a/../b"];
  for (const key of keys) await store.putJson(key, key);
  assert.deepEqual([...(await store.getMany(keys)).values()].map(entry => entry.json()), keys);
});

test("each write takes conditions", async () => {
  const version = await store.put("if", "1", { ifAbsent: true });
  await assert.rejects(store.add("if", 1, { ifAbsent: true }), { name: "ConditionFailed", version });
  assert.ok(await store.touch("if", 60, { ifMatch: version }));
  await assert.rejects(store.delete("if", { ifMatch: version }), ConditionFailed);
  for (let n = 0; n < 2; n++) assert.equal(await store.add("if", 1, { idempotencyKey: "order" }), 2);
  assert.equal(await store.exists("if"), true);
  await store.delete("if", { ifExists: true });
  await assert.rejects(store.merge("if", { a: 1 }, { ifExists: true }), ConditionFailed);
  await assert.rejects(store.update("if", () => "", { ifExists: true }), ConditionFailed);
  assert.deepEqual([await store.touch("if", 60), await store.exists("if")], [undefined, false]);
});

test("receipts and traces", async () => {
  const seen = [], onReceipt = receipt => seen.push(receipt.consistency), onTrace = trace => seen.push(trace.status);
  await store.put("traced", "", { onReceipt, onTrace });
  await store.put("traced", "", { onReceipt, consistency: "all" });
  await new Store(node).putMany({ traced: "" }, { onReceipt });
  await store.get("untraced", { onTrace });
  assert.deepEqual(seen, [201, "quorum", "all", "linearizable", 404]);
});

test("many keys are split into batches", async () => {
  const keys = numbered("many/", 1010).sort(), value = Buffer.from([255, 0]);
  const versions = await store.putMany(keys.map(key => [key, value]), { ttl: 600 }), found = await store.getMany([...keys, "missing"]);
  assert.deepEqual([...found.values()].map(entry => [entry.key, entry.version]), [...versions]);
  assert.deepEqual(found.get(keys[0]), { ...await store.get(keys[0]), value });
  assert.deepEqual(await collect(store.keys("many/", { limit: 1005 })), keys.slice(0, 1005));
  assert.equal(await store.deletePrefix("many/"), 1010);
  assert.deepEqual(await collect(store.list("many/")), []);
});

test("two copies cause one warning", async () => {
  for (const call of [s => s.add("warn/add"), s => s.merge("warn/merge", {}), s => s.lock("warn/lock", () => {})]) {
    const warnings = [], client = connect({ ...relaxed, onWarning: text => warnings.push(text) });
    for (let n = 0; n < 2; n++) await call(client);
    assert.deepEqual(warnings.map(text => text.includes("a3 dev --rf 3")), [true]);
  }
});

test("a mirror follows until it is closed", async () => {
  await store.put("flags/a", "1");
  const flags = await store.mirror("flags/");
  assert.deepEqual([flags.get("flags/a").json(), flags.stale], [1, false]);
  assert.throws(() => flags.clear(), TypeError);
  await store.put("flags/b", "2");
  await store.delete("flags/a");
  await eventually(() => String([...flags.keys()]) === "flags/b");
  await flags.close();
  assert.ok(flags.stale);
});

test("close ends watches and waits, frees locks, and leaves the client usable", async () => {
  const client = connect(relaxed), watch = collect(client.watch("closed"));
  await assert.rejects(client.lock("closed", async lock => {
    const waiter = assert.rejects(client.lock("closed", () => assert.fail()), { code: "closed" });
    await Promise.all([client.close(), waiter, watch]);
    assert.deepEqual([lock.held, lock.signal.aborted], [false, true]);
    assert.ok(await client.exists("closed"));
  }), LockLost);
  await eventually(async () => !await client.exists("closed"), 10);
  assert.ok(await client.lock("closed", lock => lock.held));
});

test("without cancelOnClose, close leaves the lock to work that is running", async () => {
  const client = new Store(node, relaxed);
  await client.lock("outlasting", async lock => {
    await client.close();
    assert.ok(lock.held);
    assert.ok(await client.get("outlasting"));
  });
  assert.equal(await client.get("outlasting"), undefined);
});

test("close frees a lock whose last response was lost", async t => {
  for (const method of ["PUT", "PATCH"]) {
    let seen = 0, deletes = 0;
    const client = connect(await lossy(t, request => {
      if (request.method === "DELETE") deletes++;
      return request.method === method && !seen++;
    }), relaxed);
    client.elect(`lost/${method}`, undefined, { ttl: 6 });
    await eventually(() => seen);
    await client.close();
    await eventually(() => deletes, 5);
    assert.equal(await store.exists(`lost/${method}`), false);
  }
});

test("a leader resigns after an error, and another one follows its close", async () => {
  let terms = 0;
  const first = store.elect("leader", () => assert.ok(terms++), { ttl: 600 });
  await eventually(() => terms === 2 && first.isLeader);
  const { fence } = first, second = store.elect("leader");
  await first.close();
  await eventually(() => second.isLeader);
  assert.ok(!first.isLeader && second.fence > fence);
  await second.close();
});

test("a session stays ended", () => checkSession(store, "id"));
