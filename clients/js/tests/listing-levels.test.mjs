// A listing reads at `one` only if the call itself asks for it.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { collect, serve } from "./helpers.mjs";

/** Returns a client whose default is `one`, and the level of each page that it requests. */
async function connectToEmptyNode(t) {
  const levels = [];
  const address = await serve(t, (request, response) => {
    const query = new URLSearchParams(request.url.split("?")[1]);
    levels.push(query.get("consistency"));
    response.writeHead(200, { "Content-Type": "application/json", "X-Request-Id": "1" });
    response.end(JSON.stringify({ items: [], next: query.has("cursor") ? null : "more" }));
  });
  return { store: connect(address, { consistency: "one", timeout: 30 }), levels };
}

test("every page of a listing at one has that level", async (t) => {
  const { store, levels } = await connectToEmptyNode(t);

  await collect(store.keys("a", { consistency: "one" }));
  await collect(store.list("a", { consistency: "one" }));

  assert.deepEqual(levels, ["one", "one", "one", "one"]);
});

test("other listings and prefix deletions read at quorum", async (t) => {
  const { store, levels } = await connectToEmptyNode(t);

  await collect(store.keys("a"));
  await collect(store.list("a", { consistency: "quorum" }));
  await store.deletePrefix("a", { consistency: "one" });

  assert.deepEqual(levels, Array(6).fill("quorum"));
});

test("listings reject all, and watches reject one", async (t) => {
  const { store } = await connectToEmptyNode(t);

  assert.throws(() => store.keys("a", { consistency: "all" }), /quorum or one/);
  await assert.rejects(store.mirror("a", { consistency: "one" }), /always quorum/);
});
