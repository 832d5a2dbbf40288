// A proxy's own responses are not taken for a node's, and keys have paths that proxies leave alone.

import assert from "node:assert/strict";
import test from "node:test";
import { connect } from "a3-store";
import { collect, serve } from "./helpers.mjs";

const relaxed = { timeout: 30, onWarning() {} };

/** Starts a proxy that answers every request itself. */
async function startProxy(t, status, headers = {}) {
  const paths = [];
  const address = await serve(t, (request, response) => {
    paths.push(request.url.split("?")[0]);
    response.removeHeader("X-Request-Id");
    response.writeHead(status, headers).end("{}");
  });
  return { address, paths };
}

for (const status of [200, 302, 304, 404, 412]) {
  for (const headers of [{ "Content-Type": "application/json" }, { "Content-Type": "text/html", "X-Request-Id": "1" }]) {
    test(`a proxy's ${status} with ${Object.keys(headers)} is no result`, async (t) => {
      const { address } = await startProxy(t, status, headers);
      const store = connect(address, relaxed);
      const calls = [
        () => store.get("key"),
        () => store.exists("key"),
        () => store.mirror("key"),
        () => store.swap("key", undefined, ""),
        () => store.getMany(["key"]),
        () => collect(store.keys()),
      ];

      for (const call of calls) await assert.rejects(call, { code: "wrong-address" }, String(call));
    });
  }
}

for (const status of [304, 502]) {
  test(`a client fails over to a node after a proxy's ${status}`, async (t) => {
    const { address } = await startProxy(t, status);

    assert.equal(await connect(`${address},${process.env.A3_HOST}`, relaxed).exists("missing"), false);
  });
}

test("the outcome is unknown after a gateway timeout", async (t) => {
  const { address } = await startProxy(t, 504);

  await assert.rejects(connect(address, { ...relaxed, timeout: 0.3 }).put("key", ""), { mayBeApplied: true });
});

test("slashes are encoded only if they might be normalized", async (t) => {
  const expected = {
    "a/b c": "a/b%20c", "a/": "a/", "a/.b/c..": "a/.b/c..", "a/%2F": "a/%252F",
    "/a": "%2Fa", "a//b": "a%2F%2Fb", "a/../b": "a%2F..%2Fb", "a/.": "a%2F.", "./a": ".%2Fa",
  };
  const { address, paths } = await startProxy(t, 404);

  for (const [key, path] of Object.entries(expected)) {
    const error = await connect(address, relaxed).get(key).catch((error) => error);

    assert.equal(paths.pop(), `/kv/${path}`);
    assert.equal(error.message.includes("%2F"), path.includes("%2F"));
  }
});
