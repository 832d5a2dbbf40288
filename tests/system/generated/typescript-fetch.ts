// Runs the scenario of checks/test_generated_clients.py with the generated typescript-fetch client.
import { Configuration, KvApi, ResponseError } from "./client";

const kv = new KvApi(new Configuration({ basePath: "http://localhost:8001" }));
const greeting = "app/a b+é";

function statusOf(error: ResponseError): number {
  return error.response.status;
}

async function main(): Promise<void> {
  const stored = await kv.putValue({ key: greeting, body: new Blob(["héllo"]) });
  const value = await kv.getValue({ key: greeting });
  console.log("get", await value.text());

  console.log("missing", await kv.getValue({ key: "missing" }).catch(statusOf));

  const swap = { key: greeting, ifMatch: stored.version };
  await kv.putValue({ ...swap, body: new Blob(["swapped"]) });
  const stale = kv.putValue({ ...swap, body: new Blob(["stale"]) });
  console.log("stale swap", await stale.catch(statusOf));

  for (let attempt = 0; attempt < 2; attempt++) {
    const added = await kv.touchValue({ key: "app/hits", add: 5, idempotencyKey: "once" });
    console.log("add", added.value);
  }

  await kv.touchValue({ key: "app/session", ttl: "1h" });

  await kv.touchValue({ key: "app/flags", body: { dark: true, old: null } });

  const page = await kv.listKeys({ prefix: "app/" });
  for (const item of page.items) {
    console.log("list", item.key);
  }

  const batch = await kv.batch({
    batch: {
      ops: [
        { op: "put", key: "city", value: "Fes" },
        { op: "put", key: "empty", value: "" },
        { op: "merge", key: "app/flags", value: { size: 2 } },
        { op: "get", key: "city" },
      ],
    },
  });
  console.log("batch", batch.done, batch.results[3].record?.value);
}

main();
