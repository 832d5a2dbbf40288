// Reaches etcd's leader over gRPC, through the etcd3 package. It makes the same requests as
// etcd_grpc.py, which explains them.
"use strict";

const { once } = require("node:events");
const { Etcd3 } = require("etcd3");
const { TTL_SECONDS } = require("./shared.cjs");

const TRANSACTION_OPERATIONS_MAX = 128;

module.exports = ([leader]) => {
  const etcd = new Etcd3({ hosts: leader, grpcOptions: { "grpc.max_receive_message_length": -1 } });
  const lease = etcd.lease(TTL_SECONDS, { autoKeepAlive: false });
  let watcher;

  const entries = (prefix) => etcd.getAll().prefix(prefix).buffers();

  async function transact(operations) {
    const transactions = [];
    for (let first = 0; first < operations.length; first += TRANSACTION_OPERATIONS_MAX) {
      const success = operations.slice(first, first + TRANSACTION_OPERATIONS_MAX);
      transactions.push(etcd.kv.txn({ success }));
    }
    return (await Promise.all(transactions)).flatMap((transaction) => transaction.responses);
  }

  async function swap(key, version, value) {
    const put = etcd.put(key).value(value);
    const { succeeded } = await etcd.if(key, "Mod", "==", version).then(put).commit();
    if (!succeeded) throw new Error(`${key} is not at revision ${version}`);
  }

  async function update(key, change) {
    const [current] = (await etcd.get(key).serializable(true).exec()).kvs;
    const value = change(current?.value.toString());
    await swap(key, current?.mod_revision ?? 0, value);
    return value;
  }

  async function watch(prefix) {
    watcher = await etcd.watch().prefix(prefix).create();
  }

  return {
    put: (key, value) => etcd.put(key).value(value).exec(),
    put_with_ttl: (key, value) => lease.put(key).value(value).exec(),
    touch: (key) => lease.put(key).touch(),
    get: (key) => etcd.get(key).buffer(),
    exists: (key) => etcd.get(key).exists(),
    delete: (key) => etcd.delete().key(key).exec(),
    create: (key, value) => swap(key, 0, value),
    swap,
    add: async (key) => Number(await update(key, (value = 0) => String(Number(value) + 1))),
    merge: (key, patch) => update(key, (json) => JSON.stringify({ ...JSON.parse(json), ...patch })),
    delete_prefix: (prefix) => etcd.delete().prefix(prefix).exec(),
    entries,
    keys: (prefix) => etcd.getAll().prefix(prefix).keys(),
    watch,
    unwatch: () => watcher.cancel(),

    async put_many(values) {
      const put = ([key, value]) => ({ request_put: { key: Buffer.from(key), value } });
      await transact(Object.entries(values).map(put));
    },

    async get_many(keys) {
      const ranges = keys.map((key) => ({ request_range: { key: Buffer.from(key) } }));
      const found = (await transact(ranges)).flatMap((response) => response.response_range.kvs);
      return Object.fromEntries(found.map(({ key, value }) => [key.toString(), value]));
    },

    async delete_many(keys) {
      await transact(keys.map((key) => ({ request_delete_range: { key: Buffer.from(key) } })));
    },

    async latest(prefix, limit) {
      const { kvs } = await etcd.getAll().prefix(prefix).sort("Key", "Descend").limit(limit).exec();
      return kvs.map((entry) => entry.value);
    },

    async mirror(prefix) {
      await watch(prefix);
      const found = await entries(prefix);
      await watcher.cancel();
      return found;
    },

    async put_and_await_change(key, value) {
      const event = once(watcher, "put");
      await etcd.put(key).value(value);
      const [entry] = await event;
      return entry.value;
    },
  };
};
