// Tests of timelines. `tests/system/run testing timelines` runs them.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { basename } from "node:path";
import test from "node:test";
import { testCluster } from "a3-store/testing";

test("a timeline shows what each node stored", async t => {
  const cluster = await testCluster(t, { secure: true });
  await cluster.connect().put("--color", "grün", { consistency: "all" });
  const timeline = await cluster.timeline("--color");
  assert.deepEqual(timeline.events.filter(event => event.kind === "stored").map(event => event.node).sort(), ["n1", "n2", "n3"]);
  assert.match(String(timeline), /n3 stores grün/);
  await timeline.save("color.svg");
  assert.match(readFileSync("color.svg", "utf8"), /^<svg.*grün/s);
  await assert.rejects(cluster.timeline("unused"), { stderr: /unused/ });
});

test("a report saves recent keys under safe names", async t => {
  const cluster = await testCluster(t), store = cluster.connect();
  assert.match(await cluster.report(), /keys:\n {2}none$/);
  for (const key of ["old", "../a", "<%ü>a", "nul\0", "x".repeat(1024), "users/ada"]) await store.put(key, "1", { consistency: "all" });
  const paths = (await cluster.report()).match(/(?<=^ {2})\/.*\.svg$/gm);
  assert.deepEqual(paths.map(path => basename(path)), ["1-users-ada.svg", `2-${"x".repeat(60)}.svg`, "3--nul-x00-.svg", "4--a.svg", "5--a.svg"]);
  for (const path of paths) assert.match(readFileSync(path, "utf8"), /^<svg/);
});
