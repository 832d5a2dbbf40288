// A program that `tsc --strict` must accept. It does not run.

import { ConditionFailed, type Entry, type Mirror, type Store, connect } from "a3-store";
import { SessionStore } from "a3-store/express-session";
import { KeyvStore } from "a3-store/keyv";
import { Cluster } from "a3-store/testing";
import session from "express-session";
import { Keyv, type KeyvStoreAdapter } from "keyv";

const store: Store = (await Cluster.start()).connect({ nodes: [1] });
const entry: Entry | undefined = await connect({ timeout: 2 }).get("a", { consistency: "one" });
await store.putJson("a", entry?.json(), { ifMatch: entry?.version, onReceipt: receipt => receipt.acked.length })
  .catch(error => error instanceof ConditionFailed && error.version);
const flags: Mirror = await store.mirror("flags/");
await store.elect("leader", lock => lock.signal.aborted || flags.stale).close();
for await (const change of store.watch("jobs/", { cursor: entry?.text() })) {
  if (change.kind === "put") console.log(change.json(), change.expiresAt?.getTime(), change.cursor?.length);
  if (change.kind === "delete") console.log(change.expired satisfies boolean);
}
for await (const key of store.keys("chat/", { reverse: true, before: entry?.key, delimiter: "/", limit: 50 })) await store.deleteMany([key]);
store.watch("chat/", { fromNow: true });
session({ store: new SessionStore({ store }), secret: "secret" });
new Keyv(new KeyvStore({ store }) satisfies KeyvStoreAdapter);
await store.mirror("", { onChange: change => change.key.length });
const sessionCount: number | undefined = await new SessionStore({ store }).length();

// @ts-expect-error A mirror is read-only.
flags.delete("a");
// @ts-expect-error The option is `ttl`.
await store.put("a", "b", { EX: 60 });
