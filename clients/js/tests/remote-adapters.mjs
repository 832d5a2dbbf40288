// Runs the calls on stdin concurrently with default adapters, for the check `adapters`.

import { createInterface } from "node:readline";
import { StoreError, connect } from "a3-store";
import { SessionStore } from "a3-store/express-session";
import { KeyvStore } from "a3-store/keyv";

const store = connect({ onWarning() {} });
const cache = new KeyvStore({ store });
const sessions = new SessionStore({ store });
const lasting = (seconds) => ({ expires: new Date(Date.now() + 1000 * seconds), originalMaxAge: 1000 * seconds });
const save = (id, value, seconds) => sessions.set(id, { value, cookie: lasting(seconds) });

const adapters = {
  keyv: {
    create: (key, value) => cache.set(key, value),
    set: (key, value) => cache.set(key, value),
    get: (key) => cache.get(key),
    delete: (key) => cache.delete(key),
    async all() {
      const found = {};
      for await (const [key, value] of cache.iterator()) found[key] = value;
      return found;
    },
  },
  "express-session": {
    create: save,
    set: save,
    get: async (id) => (await sessions.get(id))?.value,
    touch: (id, _, seconds) => sessions.touch(id, { cookie: lasting(seconds) }),
    logout: (id) => sessions.destroy(id),
    all: async () => Object.fromEntries(Object.entries(await sessions.all()).map(([id, { value }]) => [id, value])),
  },
};

async function reply(number, adapter, name, ...rest) {
  try {
    return { number, result: (await adapters[adapter][name](...rest)) ?? null };
  } catch (error) {
    if (!(error instanceof StoreError)) throw error;
    return { number, error: error.message };
  }
}

for await (const line of createInterface(process.stdin)) {
  void reply(...JSON.parse(line)).then((answer) => console.log(JSON.stringify(answer)));
}
