// An error's message says whether the write may have been applied.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { serve } from "./helpers.mjs";

const WARNING = /The write may have been applied/;

/** Its node loses the response to the first request, and has too few copies for all later ones. */
async function failingStore(t, timeout) {
  let count = 0;
  const address = await serve(t, (request, response) => {
    if (count++ === 0) return request.socket.destroy();
    const problem = { code: "unavailable", detail: "too few copies", outcome: "not_applied" };
    response.writeHead(503).end(JSON.stringify(problem));
  });
  return connect(address, { timeout, onWarning() {} });
}

test("a refused retry does not read like a refusal", async (t) => {
  const store = await failingStore(t, 2);

  const retried = await store.add("lost").catch((error) => error);
  const refused = await store.add("refused").catch((error) => error);

  assert.equal(retried.mayBeApplied, true);
  assert.match(retried.message, /^503 unavailable: too few copies/);
  assert.match(retried.message, WARNING);
  assert.match(retried.stack, WARNING);
  assert.equal(refused.mayBeApplied, false);
  assert.doesNotMatch(refused.message, WARNING);
});

test("a write without any response says so too", async (t) => {
  const address = await serve(t, () => {});

  const error = await connect(address, { timeout: 0.5 }).add("lost").catch((error) => error);

  assert.match(error.message, WARNING);
  assert.match(error.message, /timed out$/);
});

test("a failed read mentions no write", async (t) => {
  const store = await failingStore(t, 0.5);

  const error = await store.get("lost").catch((error) => error);

  assert.doesNotMatch(error.message, WARNING);
});
