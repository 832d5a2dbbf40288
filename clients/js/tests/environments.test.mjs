// Runtimes and test tools that differ from a plain, current Node.js.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import dns from "node:dns";
import net from "node:net";
import test from "node:test";
import { promisify } from "node:util";
import { runInNewContext } from "node:vm";
import { connect } from "a3-store";
import { buildSync } from "esbuild";
import { serve } from "./helpers.mjs";

const headers = { "a3-version": "1-1-0", "a3-node": "n1", "x-request-id": "1" };

/** Returns the port that the browser bundle contacts if it finds these globals. */
async function portOfBundle(globals) {
  const [bundle] = buildSync({ entryPoints: ["a3-store"], bundle: true, globalName: "a3", write: false }).outputFiles;
  let port;
  async function fetch(url) {
    port = new URL(url).port;
    return new Response("value", { headers });
  }

  const web = { AbortController, TextDecoder, TextEncoder, URL, clearTimeout, fetch, performance, setTimeout };
  await runInNewContext(`${bundle.text}; a3.connect().get("key")`, { ...web, ...globals });
  return port;
}

test("the browser bundle follows A3_HOST in an edge runtime", async () => {
  assert.equal(await portOfBundle({ process: { env: { A3_HOST: "127.0.0.1:12345" } } }), "12345");
});

test("the browser bundle needs no environment", async () => {
  assert.match(await portOfBundle({}), /^800\d$/);
  assert.match(await portOfBundle({ process: {} }), /^800\d$/);
});

test("retries time out if the package is loaded under Sinon's fake timers", async t => {
  const address = await serve(t, (request, response) => response.writeHead(503).end());
  const program = `
    const clock = require("@sinonjs/fake-timers").install();
    const { connect } = require("a3-store");
    clock.uninstall();
    connect("${address}", { timeout: 1, failFast: false }).get("key").catch(error => console.log(error.name));`;

  const { stdout } = await promisify(execFile)(process.execPath, ["-e", program], { timeout: 30_000 });

  assert.equal(stdout, "StoreError\n");
});

test("every address of a host is tried, even with the default of Node.js 18", async t => {
  const address = await serve(t, (request, response) => response.writeHead(200, headers).end("value"));
  net.setDefaultAutoSelectFamily(false);
  t.after(() => net.setDefaultAutoSelectFamily(true));
  const both = [{ address: "::1", family: 6 }, { address: "127.0.0.1", family: 4 }];
  t.mock.method(dns, "lookup", (host, { all }, done) => process.nextTick(() => all ? done(null, both) : done(null, "::1", 6)));

  const entry = await connect(address.replace("127.0.0.1", "localhost")).get("key");

  assert.equal(entry.text(), "value");
});
