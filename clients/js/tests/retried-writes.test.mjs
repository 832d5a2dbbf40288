// The retry of a plain write does not undo an update on top of its first attempt.

import assert from "node:assert/strict";
import { request as send } from "node:http";
import test from "node:test";
import { connect } from "a3-store";
import { testCluster } from "a3-store/testing";
import { serve } from "./helpers.mjs";

/** Returns a client whose first response is dropped, once `meanwhile` has run. */
async function losingFirstResponse(t, cluster, meanwhile) {
  let count = 0;
  const proxy = await serve(t, (request, response) => {
    const { method, headers, url } = request;
    const forwarded = send(new URL(url, cluster.addresses[0]), { method, headers }, async (answer) => {
      if (count++ > 0) return answer.pipe(response.writeHead(answer.statusCode, answer.headers));
      answer.resume();
      await meanwhile();
      request.socket.destroy();
    });
    request.pipe(forwarded);
  });
  return connect(proxy, { timeout: 30, onWarning() {} });
}

test("a retry does not undo an update", async (t) => {
  const cluster = await testCluster(t, { nodes: 1, copies: 1, settings: { REQUEST_TIMEOUT: "10s" } });
  const rival = cluster.connect({ timeout: 30, onWarning() {} });

  for (const [key, write] of [
    ["single", (store) => store.put("single", "100")],
    ["batch", (store) => store.putMany([["batch", "100"], ["other", "1"]])],
  ]) {
    const store = await losingFirstResponse(t, cluster, () => rival.add(key, -1));

    await assert.rejects(write(store), { code: "overtaken", mayBeApplied: true });
    assert.equal((await rival.get(key)).json(), 99);
  }
});
