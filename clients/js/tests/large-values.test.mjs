// Reads of values that a batch omits or has no room for, against a fake node.

import assert from "node:assert/strict";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "a3-store";
import { numbered, serve } from "./helpers.mjs";

const VERSION = "0000000000000001-1-0";
const KEYS = numbered("photo-", 300);

/**
 * Starts a node whose batches have room for `fitting` values. Each value equals its key. The
 * first `stalledReads` reads get no response.
 */
async function fakeNode(t, { fitting = Infinity, isLarge = () => false, stalledReads = 0, options }) {
  const seen = { batches: 0, reads: 0 };
  const load = { running: 0, runningMax: 0 };
  const resultOf = ({ key }, index, omitsLarge) => {
    if (index >= fitting) return { status: 413, problem: { code: "batch-answer-full" } };
    if (omitsLarge && isLarge(key)) return { status: 413, problem: { code: "value-omitted" } };
    return { status: 200, record: { key, value: key, version: VERSION } };
  };
  const eventOf = (key, id) =>
    `id: ${id}\nevent: put\ndata: ${JSON.stringify({ key, version: VERSION })}\n\n`;

  const address = await serve(t, async (request, response) => {
    const { pathname, searchParams } = new URL(request.url, "http://node");
    response.setHeader("Content-Type", "application/json");
    if (pathname === "/batch") {
      let body = "";
      for await (const chunk of request) body += chunk;
      seen.batches++;
      const results = JSON.parse(body).ops.map((op, index) => resultOf(op, index, searchParams.has("omit_large")));
      response.end(JSON.stringify({ results }));
    } else if (pathname === "/watch") {
      response.writeHead(200, { "Content-Type": "text/event-stream" });
      response.write(KEYS.map(eventOf).join(""));
    } else if (pathname.startsWith("/kv/")) {
      seen.reads++;
      if (seen.reads <= stalledReads) return;
      load.runningMax = Math.max(load.runningMax, ++load.running);
      if (stalledReads) await sleep(50);
      load.running--;
      response.writeHead(200, { "A3-Version": VERSION });
      response.end(pathname.slice("/kv/".length));
    } else {
      response.end(JSON.stringify({ items: [], next: null }));
    }
  });

  const store = connect(address, { timeout: 30, ...options });
  t.after(() => store.close());
  return { store, seen, load };
}

for (const [fitting, batches, reads] of [[16, 19, 0], [100, 3, 0], [300, 1, 0]]) {
  test(`getMany reads each value once if a batch has room for ${fitting}`, async (t) => {
    const { store, seen } = await fakeNode(t, { fitting });

    const entries = await store.getMany(KEYS);

    assert.deepEqual([...entries.values()].map((entry) => entry.text()), KEYS);
    assert.deepEqual(seen, { batches, reads });
  });
}

test("getMany reads only the omitted values separately", async (t) => {
  const { store, seen } = await fakeNode(t, { fitting: 100, isLarge: (key) => key.endsWith("0") });

  const entries = await store.getMany(KEYS);

  assert.deepEqual([...entries.values()].map((entry) => entry.text()), KEYS);
  assert.deepEqual(seen, { batches: 3, reads: 30 });
});

test("getMany reads eight values at once, and one at a time if they stall each other", async (t) => {
  const options = { attemptTimeout: 2 };
  const { store, load } = await fakeNode(t, { isLarge: () => true, stalledReads: 8, options });
  const keys = KEYS.slice(0, 9);

  const entries = await store.getMany(keys);

  assert.deepEqual([...entries.values()].map((entry) => entry.text()), keys);
  assert.equal(load.runningMax, 1);
});

test("getMany asks for an upgrade if the node cannot omit values", async (t) => {
  const address = await serve(t, (_request, response) => {
    response.writeHead(400, { "Content-Type": "application/problem+json" });
    response.end(JSON.stringify({ code: "bad-parameters", detail: "omit_large: unknown parameter" }));
  });
  const store = connect(address);
  t.after(() => store.close());

  await assert.rejects(store.getMany(KEYS), /upgrade the nodes first/);
});

test("the keys that a URL cannot hold stay in batches", async (t) => {
  const { store, seen } = await fakeNode(t, { isLarge: (key) => key !== "photo" });

  const entries = await store.getMany(["photo", ".", ".."]);

  assert.deepEqual([...entries.keys()], ["photo", ".", ".."]);
  assert.deepEqual(seen, { batches: 3, reads: 0 });
});

test("a watch that has fallen behind reads large values only as they are consumed", async (t) => {
  const { store, seen } = await fakeNode(t, { isLarge: () => true });

  const received = [];
  for await (const change of store.watch("photo-")) {
    if (change.kind === "synced") continue;
    received.push(change.key);
    assert.equal(seen.reads, received.length);
    if (received.length === KEYS.length) break;
  }

  assert.deepEqual(received, KEYS);
});
