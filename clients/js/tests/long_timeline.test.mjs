// Tests of long timelines in reports. `tests/system/run testing long-timelines` runs them.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import test from "node:test";
import { testCluster } from "a3-store/testing";

test("a report shows an early race and saves all events", async (t) => {
  const cluster = await testCluster(t);
  const cache = cluster.connect();
  await cache.get("price");
  await cache.delete("price"); // The invalidation overtakes the refill.
  await cache.put("price", "stale");
  for (let refill = 0; refill < 6; refill++) {
    await cache.get("price");
    await cache.delete("price");
    await cache.get("price");
    await cache.put("price", `fresh${refill}`);
  }

  const paths = (await cluster.report()).match(/\/.*\.svg$/gm);
  const [picture, fullPicture] = paths.map((path) => readFileSync(path, "utf8"));

  assert.ok(picture.includes(">PUT stale<"));
  assert.equal(picture.match(/>DELETE</g).length, 7);
  assert.ok(!fullPicture.includes("Not shown"));
});
