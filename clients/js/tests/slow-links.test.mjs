// Listings and connections on a link that is slow or long.

import assert from "node:assert/strict";
import net from "node:net";
import test from "node:test";
import { connect } from "a3-store";
import { collect, numbered, serve } from "./helpers.mjs";

const KEYS = numbered("key", 3000).sort();

/** Lists `KEYS`. It stalls in the middle of a page, and ignores or rejects others. It counts them from 0. */
async function fakeNode(t, { stalled, ignored = [], rejected } = {}) {
  const pageSizes = [];
  const address = await serve(t, (request, response) => {
    const { pathname, searchParams } = new URL(request.url, "http://localhost");
    if (pathname === "/watch") {
      response.writeHead(200, { "content-type": "text/event-stream" });
      response.write("event: progress\nid: 1\ndata: {}\n\n");
      return;
    }

    const number = pageSizes.length;
    const size = Number(searchParams.get("limit"));
    pageSizes.push(size);

    if (number === rejected) response.writeHead(503).end();
    else if (number === stalled) response.writeHead(200, { "content-type": "application/json" }).write('{"items":[');
    else if (!ignored.includes(number)) sendPage(response, Number(searchParams.get("cursor")), size);
  });

  const store = connect(address, { timeout: 30, attemptTimeout: 2 });
  t.after(() => store.close());
  return { address, store, pageSizes };
}

function sendPage(response, start, size) {
  const end = start + size;
  const items = KEYS.slice(start, end).map((key) => ({ key, value: "", version: "1-1-0" }));
  response.writeHead(200, { "content-type": "application/json" });
  response.end(JSON.stringify({ items, next: end < KEYS.length ? String(end) : null }));
}

/** Returns how long a client lets Node.js wait for each address of a host. */
async function addressTimeoutMs(t, options) {
  const { address } = await fakeNode(t);
  const { mock } = t.mock.method(net, "connect");
  await collect(connect(address, options).keys("", { limit: 1 }));
  return mock.calls[0].arguments[0].autoSelectFamilyAttemptTimeout;
}

function setDefaultAddressTimeout(t, milliseconds) {
  const previous = net.getDefaultAutoSelectFamilyAttemptTimeout();
  net.setDefaultAutoSelectFamilyAttemptTimeout(milliseconds);
  t.after(() => net.setDefaultAutoSelectFamilyAttemptTimeout(previous));
}

test("a page shrinks after a slow attempt and grows back", async (t) => {
  const { store, pageSizes } = await fakeNode(t, { stalled: 1 });

  const entries = await collect(store.list());

  assert.deepEqual(entries.map((entry) => entry.key), KEYS);
  assert.deepEqual(pageSizes, [1000, 1000, 8, 16, 32, 64, 128, 256, 512, 1000]);
});

test("a mirror shrinks its pages too", async (t) => {
  const { store, pageSizes } = await fakeNode(t, { stalled: 0 });

  const mirror = await store.mirror("");

  assert.deepEqual([...mirror.keys()], KEYS);
  assert.deepEqual(pageSizes.slice(0, 2), [1000, 8]);
});

test("a short listing shrinks to one key and keeps its limit", async (t) => {
  const { store, pageSizes } = await fakeNode(t, { stalled: 0 });

  assert.deepEqual(await collect(store.keys("", { limit: 5 })), KEYS.slice(0, 5));
  assert.deepEqual(pageSizes, [5, 1, 2, 2]);
});

test("a page keeps its size after a quick failure", async (t) => {
  const { store, pageSizes } = await fakeNode(t, { rejected: 0 });

  assert.deepEqual(await collect(store.keys()), KEYS);
  assert.deepEqual(pageSizes, [1000, 1000, 1000, 1000]);
});

test("a page keeps its size after an attempt without a response", async (t) => {
  const { store, pageSizes } = await fakeNode(t, { ignored: [0] });

  assert.deepEqual(await collect(store.keys("", { limit: 50 })), KEYS.slice(0, 50));
  assert.deepEqual(pageSizes, [50, 50]);
});

test("the error of a slow page does not say that no node answered", async (t) => {
  const { address } = await fakeNode(t, { stalled: 0, ignored: [1, 2, 3] });
  const store = connect(address, { timeout: 3, attemptTimeout: 2 });

  const error = await collect(store.keys()).catch((error) => error);

  assert.match(String(error), /^StoreError: .* the response was incomplete/);
  assert.doesNotMatch(error.message, /no node/);
  assert.equal(error.code, "unreachable");
});

test("each address of a host gets time for a distant round trip", async (t) => {
  setDefaultAddressTimeout(t, 250);

  assert.equal(await addressTimeoutMs(t, {}), 500);
});

test("a short attempt leaves time for the host's next address", async (t) => {
  setDefaultAddressTimeout(t, 250);

  assert.equal(await addressTimeoutMs(t, { timeout: 30, attemptTimeout: 0.4 }), 250);
});

test("an application's longer address timeout is kept", async (t) => {
  setDefaultAddressTimeout(t, 2000);

  assert.equal(await addressTimeoutMs(t, {}), 2000);
});
