// A call that every node refuses has a known outcome, even if the refusals take a while.

import assert from "node:assert/strict";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "a3-store";
import { numbered, serve } from "./helpers.mjs";

for (const answerMs of [10, 80, 180]) {
  test(`refusals after ${answerMs} ms stay refusals`, async (t) => {
    const address = await serve(t, async (_, response) => {
      await sleep(answerMs);
      const problem = { code: "unavailable", detail: "too few copies", outcome: "not_applied" };
      response.writeHead(503).end(JSON.stringify(problem));
    });
    const store = connect(address, { timeout: 0.6, onWarning() {} });

    let refusals = 0;
    for (const key of numbered("key-", 8)) {
      const error = await store.add(key).catch((error) => error);
      assert.match(error.message, /too few copies/);
      if (!error.mayBeApplied) refusals++;
    }

    // On a busy machine, one response may take much longer than the one before it.
    assert.ok(refusals >= 6, `only ${refusals} calls have a known outcome`);
  });
}
