// Reads of values that do not fit into a batch's response, against a fake node.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { numbered, serve } from "./helpers.mjs";

const VERSION = "0000000000000001-1-0";
const KEYS = numbered("photo-", 300);

/** Starts a node whose batches have room for `fitting` values. Each value equals its key. */
async function fakeNode(t, fitting) {
  const seen = { batches: 0, reads: 0 };
  const resultOf = ({ key }, index) =>
    index < fitting
      ? { status: 200, record: { key, value: key, version: VERSION } }
      : { status: 413, problem: { code: "batch-answer-full" } };
  const eventOf = (key, id) =>
    `id: ${id}\nevent: put\ndata: ${JSON.stringify({ key, version: VERSION })}\n\n`;

  const address = await serve(t, async (request, response) => {
    const { pathname } = new URL(request.url, "http://node");
    response.setHeader("Content-Type", "application/json");
    if (pathname === "/batch") {
      let body = "";
      for await (const chunk of request) body += chunk;
      seen.batches++;
      response.end(JSON.stringify({ results: JSON.parse(body).ops.map(resultOf) }));
    } else if (pathname === "/watch") {
      response.writeHead(200, { "Content-Type": "text/event-stream" });
      response.write(KEYS.map(eventOf).join(""));
    } else if (pathname.startsWith("/kv/")) {
      seen.reads++;
      response.writeHead(200, { "A3-Version": VERSION });
      response.end(pathname.slice("/kv/".length));
    } else {
      response.end(JSON.stringify({ items: [], next: null }));
    }
  });

  const store = connect(address, { timeout: 30 });
  t.after(() => store.close());
  return { store, seen };
}

for (const [fitting, batches, reads] of [[0, 1, 300], [16, 1, 284], [100, 3, 0], [300, 1, 0]]) {
  test(`getMany reads each value once if a batch has room for ${fitting}`, async (t) => {
    const { store, seen } = await fakeNode(t, fitting);

    const entries = await store.getMany(KEYS);

    assert.deepEqual([...entries.values()].map((entry) => entry.text()), KEYS);
    assert.deepEqual(seen, { batches, reads });
  });
}

test("the keys that a URL cannot hold stay in batches", async (t) => {
  const { store, seen } = await fakeNode(t, 1);

  const entries = await store.getMany(["photo", ".", ".."]);

  assert.deepEqual([...entries.keys()], ["photo", ".", ".."]);
  assert.deepEqual(seen, { batches: 3, reads: 0 });
});

test("a watch that has fallen behind reads large values only as they are consumed", async (t) => {
  const { store, seen } = await fakeNode(t, 0);

  const received = [];
  for await (const change of store.watch("photo-")) {
    if (change.kind === "synced") continue;
    received.push(change.key);
    assert.equal(seen.reads, received.length);
    if (received.length === KEYS.length) break;
  }

  assert.deepEqual(received, KEYS);
});
