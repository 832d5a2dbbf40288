// How a lock's waiters stand in line, against a fake node.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { eventually, numbered, serve } from "./helpers.mjs";

const CODES = { 400: "bad-request", 409: "no-turn", 412: "condition-failed", 503: "overloaded" };

/**
 * Starts a node that answers with these statuses and then with 200. It ignores a request for null,
 * and delays its answer for a promise of a status.
 */
async function fakeNode(t, statuses, detail = "") {
  const requests = [];
  const address = await serve(t, async (request, response) => {
    const query = Object.fromEntries(new URL(request.url, "http://node").searchParams);
    requests.push({ ...query, method: request.method, id: request.headers["idempotency-key"], socket: request.socket });

    const status = statuses.length ? await statuses.shift() : 200;
    if (!status) return;
    if (status < 400) return response.writeHead(status, { "A3-Version": "1-1-0" }).end();

    const ticket = query.wait && { "A3-Ticket": query.ticket ?? `ticket-${requests.length}` };
    response.writeHead(status, { "Content-Type": "application/problem+json", ...ticket });
    response.end(JSON.stringify({ code: CODES[status], detail, outcome: "not_applied" }));
  });
  return { address, requests };
}

/** Returns the creates that are sent to get a lock. */
async function createsOf(t, statuses, lockOptions, clientOptions) {
  const { address, requests } = await fakeNode(t, statuses);
  await connect(address, { timeout: 30, onWarning() {}, ...clientOptions }).lock("report", () => {}, lockOptions);
  return requests.filter(({ method }) => method === "PUT");
}

test("every request waits, and later ones keep the first one's place", async (t) => {
  const creates = await createsOf(t, [409, 412, 409, 201]);

  assert.deepEqual(creates.map(({ wait }) => wait), ["1500ms", "1500ms", "1500ms", "1500ms"]);
  assert.deepEqual(creates.map(({ ticket }) => ticket), [undefined, "ticket-1", "ticket-1", "ticket-1"]);
  assert.equal(new Set(creates.map(({ id }) => id)).size, 4);
});

test("a wait is limited by the ttl, the attempt's timeout and the caller's wait", async (t) => {
  const waitOf = async (...options) => (await createsOf(t, [201], ...options))[0].wait;

  assert.equal(await waitOf({ ttl: 5 }), "1000ms");
  assert.equal(await waitOf({}, { attemptTimeout: 2 }), "1000ms");
  assert.ok(parseInt(await waitOf({ wait: 1 })) <= 1000);
  assert.equal(await waitOf({ wait: 0 }), undefined);
});

test("the retry of a request that got no response does not wait, and keeps the ticket", async (t) => {
  const [, failed, retry, next] = await createsOf(t, [409, null, 412, 201], {}, { attemptTimeout: 1 });

  assert.equal(retry.id, failed.id);
  assert.equal(retry.wait, undefined);
  assert.equal(next.ticket, "ticket-1");
});

test("the retry of a refused request stays in line, with the refusal's ticket", async (t) => {
  const [, retry] = await createsOf(t, [503, 201]);

  assert.ok(retry.wait);
  assert.equal(retry.ticket, "ticket-1");
});

test("a create whose call has timed out is retried without a wait", async (t) => {
  const [, failed, retry] = await createsOf(t, [409, null, 201], {}, { timeout: 1 });

  assert.ok(failed.wait);
  assert.equal(retry.id, failed.id);
  assert.equal(retry.wait, undefined);
});

test("a holder renews first if its create has used up much of the ttl", async (t) => {
  const { address, requests } = await fakeNode(t, [null, 201]);
  const store = connect(address, { timeout: 30, attemptTimeout: 1.5, onWarning() {} });

  const methods = await store.lock("report", () => requests.map(({ method }) => method), { ttl: 4 });

  assert.deepEqual(methods, ["PUT", "PUT", "PATCH"]);
});

test("a closed waiter leaves the line, and releases a lock that it has just got", async (t) => {
  const { address, requests } = await fakeNode(t, [null, 201]);
  const store = connect(address, { timeout: 30, attemptTimeout: 30 });
  const waiter = assert.rejects(store.lock("report", () => assert.fail()), { code: "closed" });
  await eventually(() => requests.length);

  await store.close();
  await waiter;

  const [waiting, retry] = requests;
  await eventually(() => waiting.socket.destroyed, 10);
  assert.ok(waiting.wait);
  assert.equal(retry.id, waiting.id);
  assert.equal(retry.wait, undefined);
  assert.equal(requests.at(-1).method, "DELETE");
});

test("waiters beyond the client's limit do not delay a free lock", async (t) => {
  const { address, requests } = await fakeNode(t, Array(128).fill(null));
  const store = connect(address, { timeout: 30, attemptTimeout: 30 });
  const waiters = Promise.allSettled(numbered("busy", 128).map((key) => store.lock(key, () => {})));
  await eventually(() => requests.length === 128);

  await store.lock("free", () => {});

  assert.equal(requests.filter(({ wait }) => wait === "1500ms").length, 128);
  await store.close();
  await waiters;
});

test("waiters beyond the client's limit do not jump the line, and only the first of a key asks", async (t) => {
  let answerFirst;
  const firstAnswer = new Promise((resolve) => (answerFirst = resolve));
  const { address, requests } = await fakeNode(t, [...Array(128).fill(null), firstAnswer, 409, 409]);
  const store = connect(address, { timeout: 30, attemptTimeout: 30 });
  const waiters = Promise.allSettled(numbered("busy", 128).map((key) => store.lock(key, () => {})));
  await eventually(() => requests.length === 128);

  const order = [];
  const lock = (name, options) => store.lock("report", () => order.push(name), options);
  // "a" stays at the front until the impatient waiter has given up, however fast the machine is.
  const impatient = () => lock("impatient", { wait: 0.06 }).finally(() => answerFirst(409));
  const outcomes = await Promise.allSettled([lock("a"), impatient(), lock("b"), lock("c")]);
  const creates = requests.slice(128).filter(({ method }) => method === "PUT");
  await store.close();
  await waiters;

  assert.deepEqual(creates.map(({ wait }) => wait), Array(6).fill("50ms"));
  assert.deepEqual(creates.slice(1, 4).map(({ ticket }) => ticket), Array(3).fill("ticket-129"));
  assert.deepEqual(order, ["a", "b", "c"]);
  assert.equal(outcomes[1].reason.name, "TimeoutError");
});

test("closing a client ends the waiters beyond its limit, and frees its places", async (t) => {
  const { address, requests } = await fakeNode(t, Array(129).fill(null));
  const store = connect(address, { timeout: 30, attemptTimeout: 30 });
  const waiters = Promise.allSettled(Array.from({ length: 200 }, () => store.lock("report", () => assert.fail())));
  await eventually(() => requests.length >= 129);

  await store.close();
  const codes = (await waiters).map(({ reason }) => reason.code);
  await store.lock("report", () => {});

  assert.deepEqual(codes, Array(200).fill("closed"));
  assert.equal(requests.findLast(({ method }) => method === "PUT").wait, "1500ms");
});

for (const hasExpired of [true, false]) {
  test(`a lock that is gone at its release was ${hasExpired ? "not lost if it has expired meanwhile" : "lost"}`, async (t) => {
    const realNow = Date.now;
    const address = await serve(t, (request, response) => {
      if (request.method === "PUT") return response.writeHead(201, { "A3-Version": "1-1-0" }).end();
      if (hasExpired) t.mock.method(Date, "now", () => realNow() + 60_000);
      response.writeHead(412, { "Content-Type": "application/problem+json" }).end(JSON.stringify({ code: CODES[412] }));
    });

    const result = connect(address, { timeout: 30 }).lock("report", () => "done", { ttl: 60 });

    if (hasExpired) assert.equal(await result, "done");
    else await assert.rejects(result, { code: "lock-lost" });
  });
}

test("a node that does not know `wait` must be upgraded", async (t) => {
  const { address } = await fakeNode(t, [400], "unknown parameter `wait`");

  await assert.rejects(connect(address).lock("report", () => {}), /upgrade the nodes first/);
});
