// Stores the entries that clients/js/tests/keyv-upgrade.test.mjs expects, using a released package.

import { KeyvStore } from "a3-store/keyv";
import Keyv from "keyv";

const TTL_MS = 9000 * 86_400_000;

for (const namespace of ["a::b", "a", "my users", undefined]) {
  const cache = new Keyv({ store: new KeyvStore(), ...(namespace && { namespace }) });
  for (const key of ["plain", "with::separator", "a/b", "long".repeat(2000)])
    await cache.set(key, `${namespace} ${key}`, TTL_MS);
}
