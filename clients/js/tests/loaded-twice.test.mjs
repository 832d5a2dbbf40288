// A bundler such as that of Next.js loads the package twice, and both copies share one client.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import test from "node:test";

const require = createRequire(import.meta.url);

function loadAgain() {
  for (const path of Object.keys(require.cache)) if (path.includes("a3-store")) delete require.cache[path];
  return require("a3-store");
}

test("instanceof recognizes the errors of another copy", async () => {
  const first = loadAgain();
  const second = loadAgain();
  assert.notEqual(first.StoreError, second.StoreError);

  const error = await first.connect({ timeout: 30 }).add(randomUUID(), 2, { max: 1 }).catch((error) => error);

  assert.ok(error instanceof second.OutOfRange);
  assert.ok(error instanceof second.StoreError);
  assert.ok(!(error instanceof second.ConditionFailed));
});

test("instanceof still tells subclasses and other values apart", () => {
  const { StoreError } = loadAgain();
  class Mine extends StoreError {}

  assert.ok(new Mine("") instanceof Mine);
  assert.ok(new Mine("") instanceof StoreError);
  assert.ok(!(new StoreError("") instanceof Mine));
  for (const value of [null, undefined, "text", new Error()]) assert.ok(!(value instanceof StoreError));
});
