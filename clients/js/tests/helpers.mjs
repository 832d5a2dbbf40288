import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { SessionStore } from "a3-store/express-session";

export async function eventually(isTrue, seconds = 30) {
  for (const end = Date.now() + 1000 * seconds; !await isTrue(); await sleep(20)) assert.ok(Date.now() < end, `never true: ${isTrue}`);
}

export async function collect(items) {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

export const numbered = (prefix, count) => Array.from({ length: count }, (_, n) => `${prefix}${n}`);

/** Returns the address of a server that ends with the test. Like a node, it sends a request ID. */
export async function serve(t, handler) {
  const server = createServer((request, response) => handler(request, response.setHeader("X-Request-Id", "1"))).listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => {
    server.close();
    server.closeAllConnections();
  });
  return `127.0.0.1:${server.address().port}`;
}

/** A session is saved and touched, and stays ended although a late request does both again. */
export async function checkSession(store, id) {
  const sessions = new SessionStore({ store }), call = (name, ...rest) => promisify(sessions[name]).call(sessions, ...rest);
  const lasting = minutes => ({ user: "ada", cookie: { expires: new Date(Date.now() + 60_000 * minutes) } });
  await call("set", id, lasting(1));
  await call("touch", id, { ...lasting(60), user: "stale" });
  assert.equal((await call("get", id)).user, "ada");
  const entries = await store.getMany([`sessions/${id}`, `sessions/${id}/copy`]);
  assert.ok([...entries.values()].some(({ expiresAt }) => expiresAt > lasting(30).cookie.expires));
  assert.ok(id in await call("all"));
  await call("destroy", id);
  await call("set", id, lasting(1));
  await call("touch", id, lasting(1));
  assert.equal(await store.exists(`sessions/${id}`), false);
  assert.equal(await store.exists(`sessions/${id}/copy`), false);
  await store.putJson(`sessions/${id}`, lasting(1)); // A process has died while it saved.
  assert.equal(await call("get", id), null);
  assert.ok(!(id in await call("all")));
}
