// A watch whose node still sends events but can no longer serve reads, against fake nodes.

import assert from "node:assert/strict";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "a3-store";
import { numbered, serve } from "./helpers.mjs";

const VERSION = "0000000000000001-1-0";

/** Starts a node that reports a put of each key. If it is slow, all reads of a batch time out. */
async function fakeNode(t, keys, { isSlow }) {
  const node = { batches: 0 };
  const eventOf = (key, id) =>
    `id: ${id}\nevent: put\ndata: ${JSON.stringify({ key, version: VERSION })}\n\n`;
  const resultOf = ({ key }) =>
    isSlow
      ? { status: 503, problem: { code: "unavailable" } }
      : { status: 200, record: { key, value: key, version: VERSION } };

  node.address = await serve(t, async (request, response) => {
    const { pathname, searchParams } = new URL(request.url, "http://node");
    if (pathname === "/watch") {
      response.writeHead(200, { "Content-Type": "text/event-stream" });
      response.write(keys.map(eventOf).join(""));
      return;
    }

    let body = "";
    for await (const chunk of request) body += chunk;
    node.batches++;
    // Later batches fail at once, so that a client that keeps asking does not stall the test.
    if (isSlow && node.batches === 1) await sleep(parseInt(searchParams.get("timeout")));
    response.setHeader("Content-Type", "application/json");
    response.end(JSON.stringify({ results: JSON.parse(body).ops.map(resultOf) }));
  });
  return node;
}

for (const count of [2, 54, 500]) {
  test(`a watch asks a slow node only once about ${count} changes`, async (t) => {
    const keys = numbered("k/", count);
    const slow = await fakeNode(t, keys, { isSlow: true });
    const healthy = await fakeNode(t, keys, { isSlow: false });
    const store = connect([slow.address, healthy.address], { attemptTimeout: 1, onWarning() {} });
    t.after(() => store.close());

    const received = [];
    for await (const change of store.watch("k/", { cursor: "start" })) {
      received.push(change.key);
      assert.equal(slow.batches, 1);
      if (received.length === count) break;
    }

    assert.deepEqual(received, keys);
  });
}
