// The requests behind the adapters' calls, through a proxy that counts them. Run it beside `a3 dev`.

import assert from "node:assert/strict";
import { request as forward } from "node:http";
import { json } from "node:stream/consumers";
import test from "node:test";
import { connect } from "a3-store";
import { SessionStore } from "a3-store/express-session";
import { KeyvStore } from "a3-store/keyv";
import Keyv from "keyv";
import { numbered, serve } from "./helpers.mjs";

const NODE = new URL(process.env.A3_HOST.split(",")[0]);
const KEYS = numbered("key", 100);
// A slow node may leave a part of a batch for the next request.
const REQUESTS_MAX = 20;

/** Returns a client, and the methods of its requests. */
async function observed(t) {
  const methods = [];
  const address = await serve(t, (request, response) => {
    methods.push(request.method);
    const options = { method: request.method, headers: { ...request.headers, host: NODE.host } };
    const onAnswer = (answer) => answer.pipe(response.writeHead(answer.statusCode, answer.headers));
    request.pipe(forward(new URL(request.url, NODE), options, onAnswer).on("error", () => response.destroy()));
  });
  return { store: connect(address, { timeout: 30, onWarning() {} }), methods };
}

const failure = (status, code) => ({ status, problem: { code, detail: "a test" } });

/** Returns a client of a fake node with two addresses, and its requests. Outside a batch, no key exists. */
async function faked(t, resultOf) {
  const requests = [];
  async function handle(request, response) {
    const { ops } = request.url.startsWith("/batch") ? await json(request) : {};
    requests.push({ method: request.method, url: request.url, ops });
    const body = ops ? { results: ops.map((op) => resultOf(op, requests.length)) } : { code: "no-such-key" };
    response.writeHead(ops ? 200 : 404, { "Content-Type": ops ? "application/json" : "application/problem+json" }).end(JSON.stringify(body));
  }
  return { store: connect([await serve(t, handle), await serve(t, handle)], { timeout: 30, onWarning() {} }), requests };
}

const cacheOf = (store, namespace) => new Keyv({ store: new KeyvStore({ store }), namespace, throwOnErrors: true });
const lasting = (minutes) => ({ cookie: { expires: new Date(Date.now() + 60_000 * minutes), originalMaxAge: 60_000 * minutes } });

test("Keyv's bulk calls send batches", { skip: !Keyv.prototype.setMany }, async (t) => {
  const { store, methods } = await observed(t);
  const cache = cacheOf(store, "bulk");

  await cache.setMany(KEYS.map((key) => ({ key, value: key })));
  assert.deepEqual(await cache.getMany(KEYS), KEYS);
  assert.deepEqual(await cache.hasMany(["absent", ...KEYS]), [false, ...KEYS.map(() => true)]);
  assert.ok([await cache.deleteMany(KEYS)].flat().every(Boolean));
  assert.deepEqual(await cache.hasMany(KEYS), KEYS.map(() => false));

  assert.ok(methods.length <= REQUESTS_MAX, `${methods.length} requests`);
});

test("a call that fails does not affect the others in its batch", async (t) => {
  const adapter = new KeyvStore({ store: (await observed(t)).store, prefix: "mixed/" });
  const longKey = "k".repeat(2000);
  const pairs = [["a", "1"], ["invalid", 2], [longKey, "3"], ["large", "x".repeat(2 ** 20 + 1)]];

  const results = await Promise.allSettled(pairs.map(([key, value]) => adapter.set(key, value)));

  assert.deepEqual(results.map(({ value, reason }) => value ?? reason.name), [true, "TypeError", true, false]);
  assert.deepEqual(await adapter.getMany(["a", longKey, "large"]), ["1", "3", undefined]);
});

test("batches of deletes redeem each token once", async (t) => {
  const { store } = await observed(t);
  const adapters = [new KeyvStore({ store, prefix: "race/" }), new KeyvStore({ store, prefix: "race/" })];
  await Promise.all(KEYS.map((key) => adapters[0].set(key, "secret")));

  const [first, second] = await Promise.all(adapters.map((adapter) => Promise.all(KEYS.map((key) => adapter.delete(key)))));

  assert.deepEqual(KEYS.filter((_, index) => first[index] === second[index]), []);
});

test("clear ends all sessions with batches", async (t) => {
  const { store, methods } = await observed(t);
  const sessions = new SessionStore({ store, prefix: "clear/" });
  await store.putMany(KEYS.map((id) => [`clear/${id}`, JSON.stringify(lasting(3 * 24 * 60))]));

  await sessions.clear();

  assert.ok(methods.length <= REQUESTS_MAX, `${methods.length} requests`);
  assert.equal(await store.exists(`clear/${KEYS[0]}`), false);
  assert.equal(Math.round(((await store.get(`clear/${KEYS[0]}/ended`)).expiresAt - Date.now()) / 86_400_000), 4);
  await sessions.set(KEYS[0], lasting(1));
  assert.equal(await sessions.length(), 0);
});

test("a touch writes only if it moves the expiry time by a hundredth of the lifetime", async (t) => {
  const { store, methods } = await observed(t);
  const sessions = new SessionStore({ store, prefix: "touch/" });
  await sessions.set("id", lasting(1000));

  for (const [minutes, touches] of [[1000, 0], [1005, 0], [1020, 1], [1020, 1], [60, 2]]) {
    await sessions.touch("id", lasting(minutes));
    assert.equal(methods.filter((method) => method === "PATCH").length, touches, `at ${minutes} minutes`);
  }
});

test("hasMany asks again for a key that did not fit into the response", async (t) => {
  const { store } = await faked(t, ({ key }) => (key.endsWith("absent") ? failure(413, "batch-answer-full") : { status: 304 }));

  assert.deepEqual(await new KeyvStore({ store }).hasMany(["large", "absent"]), [true, false]);
});

test("a batch of conditional deletes gives the node almost all the time of its attempt", async (t) => {
  const { store, requests } = await faked(t, ({ op }) => (op === "get" ? { status: 304, version: "1" } : { status: 200 }));
  const adapter = new KeyvStore({ store });

  await Promise.all([adapter.delete("a"), adapter.delete("b")]);

  assert.match(requests.find(({ ops }) => ops[0].if_match).url, /timeout=1350ms$/);
});

test("a held key does not delay the calls that start with it", async (t) => {
  const batches = [];
  let attempts = 0;
  const address = await serve(t, async (request, response) => {
    if (!attempts++) return response.destroy();
    if (request.url.startsWith("/batch")) batches.push((await json(request)).ops.map(({ key }) => key));
    response.writeHead(403, { "Content-Type": "application/problem+json" }).end('{"code":"forbidden"}');
  });
  const adapter = new KeyvStore({ store: connect(address, { timeout: 30, onWarning() {} }) });
  await assert.rejects(adapter.set("held", "1"), { mayBeApplied: true });

  await Promise.allSettled(["held", "a", "b"].map((key) => adapter.set(key, "1")));

  assert.deepEqual(batches, [["keyv//a", "keyv//b"]]);
});

test("a write with an unknown outcome keeps its idempotency key when another write is refused", async (t) => {
  const { store, requests } = await faked(t, ({ key }, requestCount) => {
    if (key.endsWith("refused")) return failure(403, "forbidden");
    return requestCount === 1 ? failure(504, "timeout") : { status: 200 };
  });
  const adapter = new KeyvStore({ store });

  const [refused, slow] = await Promise.allSettled([adapter.set("refused", "1"), adapter.set("slow", "2")]);

  assert.deepEqual(requests.slice(1).map(({ ops }) => ops), [[requests[0].ops[1]]]);
  assert.equal(slow.value, true);
  assert.deepEqual([refused.reason.status, refused.reason.mayBeApplied], [403, false]);
});

test("a write that is refused after an unknown outcome may have been applied", async (t) => {
  const { store, requests } = await faked(t, (_, requestCount) => (requestCount === 1 ? failure(504, "timeout") : failure(403, "forbidden")));
  const adapter = new KeyvStore({ store });

  const results = await Promise.allSettled([adapter.set("a", "1"), adapter.set("b", "2")]);

  assert.equal(requests.length, 2);
  assert.deepEqual(results.map(({ reason }) => reason.mayBeApplied), [true, true]);
});

test("a touch is not skipped because the application's clock is behind", async (t) => {
  const options = { prefix: "skew/", ttl: 3600 };
  const writer = await observed(t);
  const { now } = Date;

  for (const hasWritten of [true, false]) {
    await new SessionStore({ store: writer.store, ...options }).set("id", lasting(10));
    const clock = t.mock.method(Date, "now", () => now() - 50 * 60_000);
    const { store, methods } = hasWritten ? writer : await observed(t);

    await new SessionStore({ store, ...options }).touch("id", {});

    clock.mock.restore();
    assert.ok(methods.includes("PATCH"), `hasWritten: ${hasWritten}`);
  }
});
