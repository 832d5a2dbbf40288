// What a change tells about its value, and how one watch continues another.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import test from "node:test";
import { connect } from "a3-store";
import { testCluster } from "a3-store/testing";
import { eventually, numbered, serve } from "./helpers.mjs";

const TIMEOUT = { timeout: 60_000 };

/** Returns a client that is closed with the test, and an unused prefix. */
function open(t) {
  const store = connect(process.env.A3_HOST, { timeout: 30 });
  t.after(() => store.close());
  return { store, prefix: `${randomUUID()}/` };
}

async function take(watch, count) {
  const changes = [];
  while (changes.length < count) changes.push((await watch.next()).value);
  return changes;
}

async function find(watch, isWanted) {
  for await (const change of watch) if (isWanted(change)) return change;
}

test("a put has its JSON and expiry time, also in a mirror", TIMEOUT, async (t) => {
  const { store, prefix } = open(t);
  const mirrored = [];
  await store.mirror(prefix, { onChange: (change) => mirrored.push(change) });
  await store.putJson(prefix, { plan: "pro" }, { ttl: 600 });
  await eventually(() => mirrored.length);

  for (const change of [...(await take(store.watch(prefix), 1)), ...mirrored]) {
    assert.deepEqual(change.json(), { plan: "pro" });
    assert.deepEqual(change.expiresAt, (await store.get(prefix)).expiresAt);
  }
});

test("an expiry is a delete that says so", TIMEOUT, async (t) => {
  const { store, prefix } = open(t);
  await store.putMany({ [`${prefix}a`]: "1", [`${prefix}b`]: "1" });
  const watch = store.watch(prefix);
  await take(watch, 3);

  await store.delete(`${prefix}a`);
  const [deleted] = await take(watch, 1);
  await store.touch(`${prefix}b`, 0.2);
  const expired = await find(watch, ({ kind }) => kind === "delete");

  assert.deepEqual([deleted.kind, deleted.expired], ["delete", false]);
  assert.deepEqual([expired.key, expired.expired], [`${prefix}b`, true]);
});

test("a successor gets only what happened since the cursor", TIMEOUT, async (t) => {
  const { store, prefix } = open(t);
  await store.putMany(["deleted", "expired", "same"].map((name) => [prefix + name, "old"]));
  const listed = await take(store.watch(prefix), 4);
  const synced = listed.pop();
  assert.deepEqual(listed.map(({ cursor }) => cursor), [undefined, undefined, undefined]);

  await store.delete(`${prefix}deleted`);
  await store.touch(`${prefix}expired`, 0.2);
  await eventually(async () => !(await store.exists(`${prefix}expired`)));
  await store.put(`${prefix}new`, "new");

  const seen = {};
  for await (const { key, kind, expired } of store.watch(prefix, { cursor: synced.cursor })) {
    seen[key.slice(prefix.length)] = [kind, expired];
    if (Object.keys(seen).length === 3) break;
  }

  assert.deepEqual(seen, { deleted: ["delete", false], expired: ["delete", true], new: ["put", undefined] });
});

test("the cursor of any change skips no later one", TIMEOUT, async (t) => {
  const { store, prefix } = open(t);
  const watch = store.watch(prefix);
  const [synced] = await take(watch, 1);
  await store.putMany(numbered(prefix, 5).map((key) => [key, "1"]));
  const changes = await take(watch, 5);
  const last = changes.pop();

  for (const { cursor } of changes) {
    assert.ok(cursor);
    assert.ok(await find(store.watch(prefix, { cursor }), ({ key }) => key === last.key));
  }
  assert.notEqual(last.cursor, synced.cursor);
});

test("a cursor that cannot be resumed throws", TIMEOUT, async (t) => {
  const { store } = open(t);
  const other = await testCluster(t, { nodes: 1 });
  const { cursor } = await find(other.connect().watch(), ({ kind }) => kind === "synced");

  await assert.rejects(store.watch("", { cursor }).next(), { code: "watch-gone" });
});

test("a watch from now skips the existing keys", TIMEOUT, async (t) => {
  const { store, prefix } = open(t);
  await store.putMany(["deleted", "same"].map((name) => [prefix + name, "old"]));
  const watch = store.watch(prefix, { fromNow: true });
  const [synced] = await take(watch, 1);

  await store.delete(`${prefix}deleted`);
  const [deleted] = await take(watch, 1);
  await store.put(`${prefix}new`, "new");
  const [added] = await take(watch, 1);

  assert.equal(synced.kind, "synced");
  assert.deepEqual([deleted.kind, deleted.key], ["delete", `${prefix}deleted`]);
  assert.deepEqual([added.key, added.text()], [`${prefix}new`, "new"]);

  const [first, ...replayed] = await take(store.watch(prefix, { cursor: synced.cursor, fromNow: true }), 3);
  assert.equal(first.kind, "synced");
  assert.deepEqual(replayed.map(({ key }) => key).sort(), [deleted.key, added.key]);
});

/** Returns a client of a node that ends each stream after these events, and the paths of its requests. */
async function nodeThatStreams(t, events) {
  const paths = [];
  const address = await serve(t, ({ url }, response) => {
    paths.push(url);
    response.writeHead(200, { "Content-Type": "text/event-stream" });
    response.end(url.includes("cursor=") ? "event: gone\ndata: {}\n\n" : events);
  });
  const store = connect(address);
  t.after(() => store.close());
  return { store, paths };
}

test("a watch from now throws at a gap", TIMEOUT, async (t) => {
  const { store, paths } = await nodeThatStreams(t, "event: cursor\ndata: {}\nid: first\n\n");
  const watch = store.watch("", { fromNow: true });

  assert.equal((await watch.next()).value.kind, "synced");
  await assert.rejects(watch.next(), { code: "watch-gone" });
  assert.deepEqual(paths, ["/watch", "/watch?cursor=first"]);
});

test("a watch from now is not open without a cursor", TIMEOUT, async (t) => {
  const { store } = await nodeThatStreams(t, "event: cursor\ndata: {}\n\n");

  await assert.rejects(store.watch("", { fromNow: true }).next(), /received no events/);
});
