// Compares a call with one of the bare HTTP library, and getMany with a loop. Copy it into a
// project that has the package: a3 dev -- node bench.mjs

import { connect } from "a3-store";
import { Pool } from "undici";

// Both use one node, so that routes give the client no advantage.
const [address] = (process.env.A3_HOST ?? "127.0.0.1:8001").split(",");
const store = connect(address),
  pool = new Pool(address.includes("://") ? address : `http://${address}`);
const keys = Array.from({ length: 500 }, (_, n) => `bench/js/${n}`),
  value = "x".repeat(100);
const bare = async (method, body) =>
  (await pool.request({ method, path: `/kv/${keys[0]}`, body })).body.arrayBuffer();

/**
 * Runs both in turn, so that other load slows them alike, and prints the ratio of their medians.
 */
async function compare(name, rounds, ...calls) {
  const times = [[], []],
    end = Date.now() + 8000;
  for (let round = 0; round < 2 * rounds && (round < 6 || Date.now() < end); round++) {
    const begin = performance.now();
    await calls[round % 2]();
    times[round % 2].push(performance.now() - begin);
  }
  const [ours, theirs] = times.map((list) => list.sort((a, b) => a - b)[list.length >> 1]);
  console.log(
    `${name}: ${(ours / theirs).toFixed(3)} (${ours.toFixed(3)} ms / ${theirs.toFixed(3)} ms)`,
  );
}

await store.putMany(keys.map((key) => [key, value]));
await compare(
  "get / undici",
  8000,
  () => store.get(keys[0]),
  () => bare("GET"),
);
await compare(
  "put / undici",
  1000,
  () => store.put(keys[0], value),
  () => bare("PUT", value),
);
await compare(
  "getMany / loop",
  21,
  () => store.getMany(keys),
  async () => {
    for (const key of keys) await store.get(key);
  },
);
await store.deletePrefix("bench/js/");
