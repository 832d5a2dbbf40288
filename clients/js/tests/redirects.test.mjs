// How a test cluster changes the environment, and which clients follow it.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import test from "node:test";
import { promisify } from "node:util";
import { connect } from "a3-store";
import { Cluster } from "a3-store/testing";

const original = { ...process.env };
const nameOfCluster = async () => (await connect({ timeout: 30 }).get("name"))?.text();

const runChild = code => promisify(execFile)(process.execPath, ["-e", `const { connect } = require("a3-store"); ${code}`]);

function setVariables(t, variables) {
  Object.assign(process.env, variables);
  t.after(() => {
    for (const name of Object.keys(variables)) delete process.env[name];
    Object.assign(process.env, original);
  });
}

async function start(t, name, options) {
  const cluster = await Cluster.start({ nodes: 1, ...options });
  t.after(() => cluster.close());
  await cluster.connect({ timeout: 30 }).put("name", name);
  return cluster;
}

test("the environment is restored after overlapping clusters", async t => {
  const first = await start(t, "first", { secure: true });
  assert.equal(process.env.A3_HOST, first.env.A3_HOST);

  const second = await start(t, "second");
  await first.close();
  assert.equal(process.env.A3_HOST, second.env.A3_HOST);

  await second.close();
  assert.deepEqual({ ...process.env }, original);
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

test("clients with explicit addresses keep their credentials", async t => {
  const tokens = new Set();
  const server = createServer((request, response) => {
    tokens.add(request.headers.authorization);
    response.writeHead(403).end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const address = `127.0.0.1:${server.address().port}`;
  setVariables(t, { A3_TOKEN: "mine" });
  await start(t, "test", { secure: true });

  await assert.rejects(connect(address, { timeout: 30 }).get("name"), { status: 403 });
  await assert.rejects(runChild(`connect("${address}", { timeout: 30 }).get("name")`), /403/);
  assert.deepEqual([...tokens], ["Bearer mine"]);
});

test("a secure cluster provides its token unless the test exports another", async t => {
  const cluster = await start(t, "test", { secure: true });
  await runChild('connect({ timeout: 30 }).put("name", "child")');
  assert.equal(await nameOfCluster(), "child");

  setVariables(t, { ...cluster.env, A3_TOKEN: "wrong" });
  await assert.rejects(nameOfCluster(), { status: 401 });
});

test("a child process reports several clusters without a name lookup", async t => {
  await start(t, "first");
  await start(t, "second");

  const code = 'require("node:dns").lookup = () => process.exit(2); connect().get("name")';
  await assert.rejects(runChild(code), /several test clusters/);
});
