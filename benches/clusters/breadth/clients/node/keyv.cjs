// Reaches a3.store through Keyv. Values are stored as text, which Keyv does not have to encode.
"use strict";

const { Keyv } = require("keyv");
const { requirePackage } = require("./shared.cjs");

const { connect } = requirePackage("index.js");
const { KeyvStore } = requirePackage("keyv.js");

module.exports = (addresses) => {
  const store = connect(addresses);
  let cache;

  function usePrefix(prefix) {
    cache = new Keyv({ store: new KeyvStore({ store, prefix }), throwOnErrors: true });
  }

  usePrefix("keyv/");
  return {
    use_prefix: usePrefix,
    put: (key, value) => cache.set(key, value.toString()),
    get: async (key) => Buffer.from(await cache.get(key)),
    delete: (key) => cache.delete(key),
    has_many: (keys) => cache.hasMany(keys),
    delete_many: (keys) => cache.deleteMany(keys),
    clear: () => cache.clear(),

    put_many: (entries) =>
      cache.setMany(Object.entries(entries).map(([key, value]) => ({ key, value: `${value}` }))),

    async get_many(keys) {
      const values = await cache.getMany(keys);
      const found = keys.flatMap((key, n) => (values[n] ? [[key, Buffer.from(values[n])]] : []));
      return Object.fromEntries(found);
    },
  };
};
