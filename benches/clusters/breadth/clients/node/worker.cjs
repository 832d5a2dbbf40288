// Runs and times the operations of one client, for javascript.py. Each line of stdin is a JSON array
// with an operation and its arguments. An error ends the process.
"use strict";

const assert = require("node:assert");
const readline = require("node:readline");

const OPERATION_MS_MAX = 120_000;

const [name, ...addresses] = process.argv.slice(2);
const client = require(`./${name}.cjs`)(addresses);

Buffer.prototype.toJSON = function () {
  return { base64: this.toString("base64") };
};

function bytesFromJson(_key, value) {
  return value?.base64 === undefined ? value : Buffer.from(value.base64, "base64");
}

async function serve() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [operation, ...parameters] = JSON.parse(line, bytesFromJson);

    const watchdog = setTimeout(() => assert.fail(`${operation} hangs`), OPERATION_MS_MAX);
    const began = performance.now();
    const result = await client[operation](...parameters);
    const seconds = (performance.now() - began) / 1000;
    clearTimeout(watchdog);

    console.log(JSON.stringify({ seconds, result }));
  }
}

// Open connections must not keep the worker alive when the benchmark has gone.
serve().then(() => process.exit());
