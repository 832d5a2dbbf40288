// How a waiter learns that a lock is free, against a fake node.

import assert from "node:assert/strict";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "a3-store";
import { serve } from "./helpers.mjs";

function respond(response, status, version = "1-1-0") {
  response.writeHead(status, { "A3-Version": version, ...(status >= 400 && { "Content-Type": "application/problem+json" }) }).end();
}

/** Returns the requests of a lock's acquisition. The node answers with these statuses, or not at all for null. */
async function acquire(t, statuses) {
  // Without this, a slow machine would cause a cooldown.
  t.mock.method(Math, "random", () => 0);

  const requests = [];
  const address = await serve(t, (request, response) => {
    const isPoll = request.url.includes("wait=");
    requests.push(isPoll ? `poll ${request.headers["if-none-match"]}` : request.method);

    const [status = 200] = statuses.splice(0, 1);
    if (status) respond(response, status, `1-1-${requests.length}`);
  });

  await connect(address, { timeout: 30 }).lock("report", () => {}, { wait: 10 });
  return requests.slice(0, -1);
}

test("a waiter polls the holder's version", async (t) => {
  assert.deepEqual(await acquire(t, [412, 404, 201]), ["PUT", 'poll "1-1-1"', "PUT"]);
});

test("a waiter that has lost a race polls the new holder's version", async (t) => {
  const requests = await acquire(t, [412, 404, 412, 404, 201]);

  assert.deepEqual(requests, ["PUT", 'poll "1-1-1"', "PUT", 'poll "1-1-3"', "PUT"]);
});

for (const status of [200, 304, 403, 503, null]) {
  test(`a waiter tries again after a poll that gets ${status ?? "no response"}`, async (t) => {
    assert.deepEqual(await acquire(t, [412, status, 201]), ["PUT", 'poll "1-1-1"', "PUT"]);
  });
}

/** Returns the attempts after which a waiter polls. The lock has a new holder at each attempt. */
async function pollsOf(t, attemptsMax, pollStatus, attemptMs = 0) {
  let attempts = 0;
  const polls = [];
  const address = await serve(t, async (request, response) => {
    if (request.method === "GET") {
      polls.push(attempts);
      return respond(response, pollStatus);
    }
    await sleep(attemptMs);
    respond(response, ++attempts < attemptsMax ? 412 : 200, `1-1-${attempts}`);
  });

  await connect(address, { timeout: 30 }).lock("report", () => {});
  return polls;
}

test("a waiter does not poll while its attempts are slow", async (t) => {
  t.mock.method(Math, "random", () => 0.5);

  assert.deepEqual(await pollsOf(t, 4, 404, 100), []);
});

test("a waiter hesitates after the release of a lock that was held for long", async (t) => {
  t.mock.method(Math, "random", () => 0);
  let releasedAt;
  let attemptedAt;
  const address = await serve(t, async (request, response) => {
    if (request.method === "GET") {
      await sleep(400);
      Math.random.mock.mockImplementation(() => 1);
      releasedAt = performance.now();
      return respond(response, 404);
    }
    if (releasedAt) attemptedAt ??= performance.now();
    respond(response, releasedAt ? 200 : 412, "1-1-1");
  });

  await connect(address, { timeout: 30 }).lock("report", () => {});

  assert.ok(attemptedAt - releasedAt >= 35, `it tried after ${attemptedAt - releasedAt} ms`);
});

test("a waiter does not hesitate after the release of a version with an even checksum", async (t) => {
  // After the release, any hesitation would last until the end of the wait.
  let isReleased = false;
  t.mock.method(Math, "random", () => (isReleased ? Infinity : 0));
  const address = await serve(t, (request, response) => {
    if (request.method === "GET") {
      isReleased = true;
      return respond(response, 404);
    }
    respond(response, isReleased ? 200 : 412, "1-1-0");
  });
  const waitEndsAt = performance.now() + 20_000;

  const acquiredAt = await connect(address, { timeout: 30 }).lock("report", () => performance.now(), { wait: 21 });

  assert.ok(acquiredAt < waitEndsAt);
});

test("a waiter stops polling after a node has refused a poll", async (t) => {
  t.mock.method(Math, "random", () => 0);

  assert.deepEqual(await pollsOf(t, 6, 503), [1]);
});
