// How a waiter learns that a lock is free, against a fake node.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { serve } from "./helpers.mjs";

/** Returns the requests of a lock's acquisition. The node answers with these statuses, or not at all for null. */
async function acquire(t, statuses) {
  const requests = [];
  const address = await serve(t, (request, response) => {
    const isPoll = request.url.includes("wait=");
    requests.push(isPoll ? `poll ${request.headers["if-none-match"]}` : request.method);

    const [status = 200] = statuses.splice(0, 1);
    if (status) response.writeHead(status, { "A3-Version": `1-1-${requests.length}` }).end();
  });

  await connect(address, { timeout: 30 }).lock("report", () => {}, { wait: 10 });
  return requests.slice(0, -1);
}

test("a waiter polls the holder's version", async (t) => {
  assert.deepEqual(await acquire(t, [412, 404, 201]), ["PUT", 'poll "1-1-1"', "PUT"]);
});

test("a waiter that has lost a race tries again before it polls", async (t) => {
  assert.deepEqual(await acquire(t, [412, 404, 412, 412, 404, 201]), ["PUT", 'poll "1-1-1"', "PUT", "PUT", 'poll "1-1-4"', "PUT"]);
});

for (const status of [200, 304, 403, 503, null]) {
  test(`a waiter tries again after a poll that gets ${status ?? "no response"}`, async (t) => {
    assert.deepEqual(await acquire(t, [412, status, 201]), ["PUT", 'poll "1-1-1"', "PUT"]);
  });
}

test("a waiter polls less often while the lock keeps changing hands", async (t) => {
  let attempts = 0;
  let polls = 0;
  const address = await serve(t, (request, response) => {
    if (request.method === "GET") polls++;
    else attempts++;
    response.writeHead(request.method === "PUT" && attempts <= 20 ? 412 : 200, { "A3-Version": `1-1-${attempts}` }).end();
  });

  await connect(address, { timeout: 30 }).lock("report", () => {});

  assert.ok(polls >= 4 && polls < 18, `${polls} polls`);
});
