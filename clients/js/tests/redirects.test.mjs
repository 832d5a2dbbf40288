// How a test cluster changes the environment, and which clients follow it.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { Cluster } from "a3-store/testing";

const original = { ...process.env };
const nameOfCluster = async () => (await connect({ timeout: 30 }).get("name"))?.text();

async function start(t, name, options) {
  const cluster = await Cluster.start({ nodes: 1, ...options });
  t.after(() => cluster.close());
  await cluster.connect({ timeout: 30 }).put("name", name);
  return cluster;
}

test("the environment is restored after overlapping clusters", async t => {
  const first = await start(t, "first", { secure: true });
  assert.equal(process.env.A3_TOKEN, first.env.A3_TOKEN);

  const second = await start(t, "second");
  await first.close();
  assert.equal(process.env.A3_HOST, second.env.A3_HOST);

  await second.close();
  for (const name of Object.keys(first.env)) assert.equal(process.env[name], original[name], name);
});

test("a test chooses among several clusters by setting A3_HOST", async t => {
  const clusters = { first: await start(t, "first"), second: await start(t, "second") };
  await assert.rejects(nameOfCluster(), /several test clusters/);

  for (const [name, cluster] of Object.entries(clusters)) {
    process.env.A3_HOST = cluster.env.A3_HOST;
    assert.equal(await nameOfCluster(), name);
  }
});

test("a test that resets the environment keeps its cluster", async t => {
  await start(t, "test");
  Object.assign(process.env, original);
  assert.equal(await nameOfCluster(), "test");
});

test("only a client that switches warns, and only once", async t => {
  const warnings = [];
  const options = { timeout: 30, attemptTimeout: 30, onWarning: text => warnings.push(text) };
  const earlier = connect(options);
  const cluster = await start(t, "test");

  for (const store of [earlier, earlier, connect(options)]) await store.get("name");
  assert.deepEqual(warnings, [`switching to the test cluster at ${cluster.env.A3_HOST}`]);
});
