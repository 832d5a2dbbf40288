// A shop that sells one mug. All its state is in a3.store, so any number of workers may run.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { ConditionFailed, OutOfRange, StoreError } from "a3-store";
import { SessionStore } from "a3-store/express-session";
import express from "express";
import session from "express-session";

export const PRICE = 12;
const DEFAULT_FLAGS = { banner: "Mugs!", orders_a_minute: 20 };

/** @typedef {import("a3-store").Store} Store */

/** @param {Store} store */
export async function createShop(store) {
  await initial(store, "stock/mug", "100");
  const secret = await initial(store, "secrets/cookies", randomUUID());
  const mirror = await store.mirror("flags/");
  const flags = () => ({ ...DEFAULT_FLAGS, ...mirror.get("flags/shop")?.json() });
  const election = store.elect("leaders/shipping", (lock) => shipOrders(store, lock.signal));

  const app = express();
  app.use(
    session({
      store: new SessionStore({ store, prefix: "sessions/" }),
      cookie: { maxAge: 30 * 60_000, sameSite: "lax" },
      secret,
      rolling: true,
      resave: false,
      saveUninitialized: false,
    }),
  );

  app.get("/", async (_request, response) => {
    const stock = (await store.get("stock/mug"))?.json() ?? 0;
    response.json({ banner: flags().banner, stock, worker: process.pid, leads: election.isLeader });
  });

  app.post("/login/:user", (request, response, next) => {
    if (!/^[a-z]{1,20}$/.test(request.params.user))
      return response.status(422).json({ detail: "a name has 1 to 20 small letters" });
    request.session.regenerate((error) => {
      if (error) return next(error);
      request.session.user = request.params.user;
      request.session.save((error) => (error ? next(error) : response.sendStatus(204)));
    });
  });

  app.post("/logout", (request, response, next) => {
    request.session.destroy((error) => (error ? next(error) : response.sendStatus(204)));
  });

  app.use("/orders", async ({ session: { user } }, response, next) => {
    if (!user) return response.status(401).json({ detail: "log in first" });
    try {
      await store.add(`limits/${user}`, 1, { max: flags().orders_a_minute, ttl: 60 });
    } catch (error) {
      if (!(error instanceof OutOfRange)) throw error;
      const seconds = Math.max(1, Math.ceil((Number(error.expiresAt ?? 0) - Date.now()) / 1000));
      return response
        .status(429)
        .set("Retry-After", `${seconds}`)
        .json({ detail: "too many orders" });
    }
    next();
  });

  // The customer chooses the ID, and repeats the request after an error. Each step counts once.
  app.put("/orders/:id", async ({ session: { user }, params: { id } }, response) => {
    if (!/^[\w-]{1,64}$/.test(id))
      return response.status(422).json({ detail: "an ID has 1 to 64 letters, digits and dashes" });
    const order = `orders/${user}/${id}`;
    if (!(await store.exists(order))) {
      try {
        await store.add("stock/mug", -1, { min: 0, idempotencyKey: order });
      } catch (error) {
        if (!(error instanceof OutOfRange)) throw error;
        return response.status(409).json({ detail: "sold out" });
      }
      await store.add(`charged/${user}`, PRICE, { idempotencyKey: order });
    }
    const placed = await store.merge(order, { price: PRICE });
    if (!placed.shipped) await store.put(`to-ship/${order}`, order);
    response.json(placed);
  });

  return app.use(storeFailed);
}

/**
 * Runs in the leader only. If the leader dies halfway, the next one repeats a step, which does no
 * harm.
 * @param {Store} store
 * @param {AbortSignal} signal Aborts when this worker no longer leads.
 */
async function shipOrders(store, signal) {
  while (!signal.aborted) {
    for await (const parcel of store.list("to-ship/")) {
      signal.throwIfAborted();
      await store.merge(parcel.text(), { shipped: true });
      await store.delete(parcel.key);
    }
    await sleep(1000, undefined, { signal });
  }
}

/**
 * Stores a value unless another worker was first, and returns the one that counts.
 * @param {Store} store
 * @param {string} key
 * @param {string} value
 */
async function initial(store, key, value) {
  const timeout = 30; // No customer waits yet.
  try {
    await store.put(key, value, { ifAbsent: true, timeout });
  } catch (error) {
    if (!(error instanceof ConditionFailed)) throw error;
  }
  return (await store.get(key, { consistency: "linearizable", timeout }))?.text() ?? value;
}

/** @type {express.ErrorRequestHandler} */
function storeFailed(error, _request, response, next) {
  if (!(error instanceof StoreError) || response.headersSent) return next(error);
  console.warn(error.message);
  response.status(503).set("Retry-After", "1").json({ detail: "please try again" });
}
