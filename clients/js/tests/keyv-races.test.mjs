// Deletes that race for a one-time token.

import assert from "node:assert/strict";
import test from "node:test";
import { KeyvStore } from "a3-store/keyv";
import { testCluster } from "a3-store/testing";
import Keyv from "keyv";
import { numbered } from "./helpers.mjs";

for (const copies of [2, 3]) {
  for (const isNodeDown of [false, true]) {
    test(`at most one delete redeems a token: ${copies} copies, ${isNodeDown ? "a node down" : "healthy"}`, async (t) => {
      const cluster = await testCluster(t, { copies });
      const cache = new Keyv({ store: new KeyvStore({ store: cluster.connect() }), throwOnErrors: true });
      if (isNodeDown) await cluster.kill(2);
      const winnersMin = copies === 2 && isNodeDown ? 0 : 1;

      async function race(token) {
        await cache.set(token, "secret");

        const results = await Promise.all([cache.delete(token), cache.delete(token)]);

        const winners = results.filter(Boolean).length;
        assert.ok(winners >= winnersMin && winners <= 1, `${winners} winners`);
        assert.equal(await cache.get(token), undefined);

        await cache.set(token, "another secret");
        assert.equal(await cache.delete(token), true);
      }

      await Promise.all(numbered("token", 12).map(race));
    });
  }
}
