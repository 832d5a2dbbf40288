// `getMany` of large values and then small ones, against a fake node.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { numbered, serve } from "./helpers.mjs";

const VERSION = "0000000000000001-1-0";
const LARGE_BYTES = 10_000;
const HUGE_BYTES = 500_000;

function valueOf(key) {
  if (key.startsWith("huge")) return key.padEnd(HUGE_BYTES);
  return key.startsWith("large") ? "x".repeat(LARGE_BYTES) : key;
}

/** Starts a node whose batches have room for `fitting` large values. It logs the keys of each request. */
function fakeNode(t, fitting, requests) {
  return serve(t, async (request, response) => {
    const { pathname } = new URL(request.url, "http://node");
    if (pathname !== "/batch") {
      requests.push([pathname.slice("/kv/".length)]);
      response.writeHead(200, { "A3-Version": VERSION });
      return response.end(valueOf(pathname.slice("/kv/".length)));
    }

    let body = "";
    for await (const chunk of request) body += chunk;
    requests.push(JSON.parse(body).ops.map(({ key }) => key));
    let room = fitting * LARGE_BYTES;
    const results = JSON.parse(body).ops.map(({ key }) => {
      room -= valueOf(key).length;
      if (room < 0) return { status: 413, problem: { code: "batch-answer-full" } };
      return { status: 200, record: { key, value: valueOf(key), version: VERSION } };
    });
    response.writeHead(200, { "Content-Type": "application/json" }).end(JSON.stringify({ results }));
  });
}

for (const [fitting, requestsMax] of [[0.5, 145], [10, 115], [40, 10]]) {
  test(`small values are batched again if a batch has room for ${fitting} large ones`, async (t) => {
    const requests = [];
    const store = connect(await fakeNode(t, fitting, requests), { timeout: 30 });
    t.after(() => store.close());
    const keys = [...numbered("large-", 80), ...numbered("small-", 900)];

    const entries = await store.getMany(keys);

    assert.deepEqual([...entries.values()].map((entry) => entry.text()), keys.map(valueOf));
    assert.ok(requests.length <= requestsMax, `${requests.length} requests`);
  });
}

test("runs of small values do not make the replicas load the large ones again and again", async (t) => {
  const requests = [];
  const store = connect(await fakeNode(t, 10, requests), { timeout: 30 });
  t.after(() => store.close());
  const blocks = numbered("-", 8).map((block) => [numbered(`small${block}-`, 64), numbered(`large${block}-`, 60)]);

  await store.getMany(blocks.flat(2));

  // The first batch asks for all 480, and each is then loaded at most twice more.
  const loads = requests.flat().filter((key) => key.startsWith("large")).length;
  assert.ok(loads <= 3 * 480, `${loads} loads`);
});

test("a folder whose values were large is read without a batch, until they are small again", async (t) => {
  const requests = [];
  const store = connect(await fakeNode(t, Infinity, requests), { timeout: 30 });
  t.after(() => store.close());
  const hugeKeys = numbered("huge-", 20);
  await store.getMany(hugeKeys);

  requests.length = 0;
  const entries = await store.getMany(hugeKeys);

  assert.deepEqual([...entries.values()].map((entry) => entry.text()), hugeKeys.map(valueOf));
  assert.deepEqual(requests.map((keys) => keys.length), hugeKeys.map(() => 1));

  requests.length = 0;
  await store.getMany(numbered("other/", 100));
  assert.equal(requests.length, 1);

  await store.getMany(numbered("small-", 900));
  assert.ok(requests.length <= 20, `${requests.length} requests`);
});
