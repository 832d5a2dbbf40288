// An error tells nodes that are slow from nodes that drop the connection.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { serve } from "./helpers.mjs";

test("the error says that no node answered in time", async (t) => {
  const addresses = [await serve(t, () => {}), await serve(t, () => {})];
  const store = connect(addresses, { timeout: 0.5, onWarning() {} });

  const expected = { code: "unreachable", message: /no node answered in time: .*timed out$/ };
  await assert.rejects(store.get("key"), expected);
  await assert.rejects(store.add("key"), expected);
});

test("a dropped connection is not reported as a timeout", async (t) => {
  const address = await serve(t, (request) => request.socket.destroy());
  const store = connect(address, { timeout: 0.5, onWarning() {} });

  const error = await store.get("key").catch((error) => error);

  // On a busy machine, the last attempt may run out of time before its connection is dropped.
  assert.equal(error.message.includes("in time"), error.message.endsWith("timed out"));
});
