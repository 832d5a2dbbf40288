// Each test gets a cluster of its own from `testCluster`.

import assert from "node:assert/strict";
import { once } from "node:events";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { testCluster } from "a3-store/testing";
import { PRICE, createShop } from "./shop.js";

/** Starts the shop, and logs in. */
async function open(t) {
  const cluster = await testCluster(t);
  const server = (await createShop(cluster.connect())).listen(0, "127.0.0.1");
  t.after(() => {
    server.close();
    server.closeAllConnections();
  });
  await once(server, "listening");
  const url = `http://127.0.0.1:${server.address().port}`;
  const [cookie] = (await fetch(`${url}/login/ada`, { method: "POST" })).headers
    .get("set-cookie")
    .split(";");
  const send = (method, path) => fetch(url + path, { method, headers: { cookie } });
  const order = async (id) => (await send("PUT", `/orders/${id}`)).status;
  return { cluster, store: cluster.connect(), send, order };
}

async function eventually(isTrue) {
  for (const deadline = Date.now() + 30_000; !(await isTrue()); await sleep(50))
    assert.ok(Date.now() < deadline);
}

test("a session outlives a node, and ends with the logout", async (t) => {
  const { cluster, send, order } = await open(t);
  await cluster.kill(1).during(async () => {
    assert.equal(await order(1), 200);
    await send("POST", "/logout");
  });
  assert.equal(await order(2), 401);
});

test("the stock is not oversold during a partition", async (t) => {
  const { cluster, store, order } = await open(t);
  await store.add("stock/mug", -97);
  const statuses = await cluster.cut(1).during(() => Promise.all([1, 2, 3, 4, 5].map(order)));
  assert.deepEqual(statuses.sort(), [200, 200, 200, 409, 409]);
});

test("an order is charged once in spite of double clicks and lost responses", async (t) => {
  const { cluster, store, order } = await open(t);
  await cluster.drop();
  assert.deepEqual(await Promise.all([1, 1, 1].map(order)), [200, 200, 200]);
  assert.equal((await store.get("charged/ada")).json(), PRICE);
  assert.equal((await store.get("stock/mug")).json(), 99);
});

test("a flag lowers the limit while a node is dead", async (t) => {
  const { cluster, store, send, order } = await open(t);
  await cluster.kill(1);
  await store.merge("flags/shop", { banner: "One each", orders_a_minute: 1 });
  await eventually(async () => (await (await send("GET", "/")).json()).banner === "One each");
  assert.deepEqual([await order(1), await order(2)], [200, 429]);
});

test("the leader ships again after the majority was lost", async (t) => {
  const { cluster, store, order } = await open(t);
  await cluster.kill(1);
  await cluster.kill(2);
  assert.equal(await order(1), 503);
  await cluster.heal();
  assert.equal(await order(1), 200);
  await eventually(async () => (await store.get("orders/ada/1")).json().shipped);
});
