// What the retry of a plain write does about its first attempt, and how the adapters cope.

import assert from "node:assert/strict";
import { request as send } from "node:http";
import { buffer, json } from "node:stream/consumers";
import test from "node:test";
import { connect } from "a3-store";
import { SessionStore } from "a3-store/express-session";
import { KeyvStore } from "a3-store/keyv";
import { testCluster } from "a3-store/testing";
import { collect, numbered, serve } from "./helpers.mjs";

const OPTIONS = { timeout: 30, onWarning() {} };
const REFUSAL = { code: "unavailable", outcome: "not_applied", down_for_ms: 3_600_000 };
const lasting = (seconds, user) => ({ user, cookie: { expires: new Date(Date.now() + 1000 * seconds) } });
const isPlainDelete = (text) => /^DELETE |"op":"delete"/.test(text);

/**
 * Returns a client without a majority, so that its conditional deletes are refused. The response to
 * its first request that matches is dropped, once `meanwhile` has run. `isApplied: false` drops the request too.
 */
async function losingResponse(t, cluster, meanwhile, { matches = () => true, isApplied = true } = {}) {
  let isLost = false;
  const proxy = await serve(t, async (request, response) => {
    const { method, headers, url } = request;
    const body = await buffer(request);
    if (headers["if-match"] || body.includes("if_match"))
      return response.writeHead(503, { "Content-Type": "application/problem+json" }).end(JSON.stringify(REFUSAL));

    const forward = () => new Promise((resolve) => send(new URL(url, cluster.addresses[0]), { method, headers }, resolve).end(body));
    if (isLost || !matches(`${method} ${url} ${body}`)) {
      const answer = await forward();
      return answer.pipe(response.writeHead(answer.statusCode, answer.headers));
    }

    isLost = true;
    if (isApplied) (await forward()).resume();
    await meanwhile();
    request.socket.destroy();
  });
  t.after(() => assert.ok(isLost));
  return connect(proxy, OPTIONS);
}

// The cases wait for their abandoned attempts, so they run at once.
test("after a lost response", { concurrency: true }, async (t) => {
  const cluster = await testCluster(t, { nodes: 1, copies: 1, settings: { REQUEST_TIMEOUT: "10s" } });
  const rival = cluster.connect(OPTIONS);
  const rivalCache = new KeyvStore({ store: rival });
  const putAndAdd = (key) => rival.put(key, "1").then(() => rival.add(key));
  const cases = [];
  const it = (name, run) => cases.push(t.test(name, run));

  for (const [key, write] of [
    ["single", (store) => store.put("single", "100")],
    ["batch", (store) => store.putMany([["batch", "100"], ["other", "1"]])],
  ]) {
    it(`a retry does not undo an update (${key})`, async (t) => {
      const store = await losingResponse(t, cluster, () => rival.add(key, -1));

      await assert.rejects(write(store), { code: "overtaken", mayBeApplied: true });
      assert.equal((await rival.get(key)).json(), 99);
    });
  }

  it("deletePrefix finishes although a key is updated", async (t) => {
    await rival.putMany(numbered("prefix/", 5).map((key) => [key, "1"]));
    const store = await losingResponse(t, cluster, () => putAndAdd("prefix/2"), { matches: isPlainDelete });

    assert.equal(await store.deletePrefix("prefix/"), 5);

    assert.deepEqual(await collect(rival.keys("prefix/")), []);
  });

  it("a session is saved although it is touched", async (t) => {
    const sessions = new SessionStore({ store: await losingResponse(t, cluster, () => rival.touch("sessions/saved", 2000)) });

    await sessions.set("saved", lasting(1000, "ada"));

    assert.equal((await sessions.get("saved")).user, "ada");
  });

  it("a logout succeeds although the session is saved and touched", async (t) => {
    const store = await losingResponse(t, cluster, () => putAndAdd("sessions/ended"), { matches: isPlainDelete });

    await new SessionStore({ store }).destroy("ended");

    assert.equal(await rival.exists("sessions/ended"), false);
  });

  it("Keyv's set does not revive a redeemed token", async (t) => {
    const store = await losingResponse(t, cluster, () => rivalCache.delete("redeemed"));

    await assert.rejects(new KeyvStore({ store }).set("redeemed", "secret"), { code: "overtaken" });

    assert.equal(await rivalCache.get("redeemed"), undefined);
  });

  it("two claimants do not share a version", async (t) => {
    await rivalCache.set("token", "secret");
    const cache = new KeyvStore({ store: await losingResponse(t, cluster, () => {}, { matches: (text) => text.includes("/last") }) });

    assert.notDeepEqual(await Promise.all([cache.delete("token"), cache.delete("token")]), [true, true]);
  });

  for (const keys of [["alone"], ["first", "second"]]) {
    it(`the fallback of a delete leaves a later value (${keys})`, async (t) => {
      const setAll = (value) => Promise.all(keys.map((key) => rivalCache.set(key, value)));
      await setAll("old");
      const cache = new KeyvStore({ store: await losingResponse(t, cluster, () => setAll("new"), { matches: isPlainDelete }) });

      assert.deepEqual(await Promise.all(keys.map((key) => cache.delete(key))), keys.map(() => true));

      assert.deepEqual(await rivalCache.getMany(keys), keys.map(() => "new"));
    });
  }

  it("the fallback of a delete is repeated if the value was only touched", async (t) => {
    await rivalCache.set("touched", "old");
    const store = await losingResponse(t, cluster, () => rival.touch("keyv//touched", 1000), { matches: isPlainDelete, isApplied: false });

    assert.equal(await new KeyvStore({ store }).delete("touched"), true);

    assert.equal(await rivalCache.get("touched"), undefined);
  });

  await Promise.all(cases);
});

test("writes that were never sent are not part of a retry", async (t) => {
  const requests = [];
  const address = await serve(t, async (request, response) => {
    const { ops } = await json(request);
    const results = ops.map(({ key }) => ({ status: 200, receipt: { key } }));
    if (!requests.length) results[0] = { status: 504, problem: { code: "timeout" } };
    requests.push([ops.length, "a3-first-attempt" in request.headers]);
    response.writeHead(200, { "Content-Type": "application/json" }).end(JSON.stringify({ results }));
  });

  await connect(address, OPTIONS).putMany(numbered("key", 1005).map((key) => [key, "1"]));

  assert.deepEqual(requests, [[1000, false], [1, true], [5, false]]);
});
