// Tasks that a test leaves open stop with its cluster.

import { execFile } from "node:child_process";
import test from "node:test";
import { promisify } from "node:util";
import { connect } from "a3-store";
import { Cluster } from "a3-store/testing";
import { eventually } from "./helpers.mjs";

const relaxed = { timeout: 30, onWarning() {} };

for (const created of ["before", "during"]) {
  test(`Node.js exits after a test has left tasks open on a client created ${created} it`, async () => {
    const program = `
      import { connect } from "a3-store";
      import { Cluster } from "a3-store/testing";

      const earlier = connect({ timeout: 30 });
      const cluster = await Cluster.start({ nodes: 1 });
      const store = ${created === "before" ? "earlier" : "connect({ timeout: 30 })"};
      await new Promise(resolve => store.elect("leader", resolve, { ttl: 600 }));
      store.elect("leader");
      store.lock("leader", () => {}).catch(() => {});
      await store.mirror("");
      const watch = store.watch();
      while ((await watch.next()).value.kind !== "synced");
      watch.next();
      await cluster.close();`;

    await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], { timeout: 30_000 });
  });
}

test("the tasks of a shared cluster outlive a test", async (t) => {
  const shared = await Cluster.start({ nodes: 1 });
  t.after(() => shared.close());
  const store = connect(relaxed);
  t.after(() => store.close());
  const election = store.elect("leader", undefined, { ttl: 1 });
  const mirror = await store.mirror("a");

  const inner = await Cluster.start({ nodes: 1 });
  await inner.close();
  await store.put("a", "");

  await eventually(() => mirror.has("a") && election.isLeader);
});
