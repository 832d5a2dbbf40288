// Runs and times the operations of one client, for javascript.py. Each line of stdin is a JSON array
// with an operation and its arguments. An error ends the process.
"use strict";

const readline = require("node:readline");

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

    const began = performance.now();
    const result = await client[operation](...parameters);
    const seconds = (performance.now() - began) / 1000;

    console.log(JSON.stringify({ seconds, result }));
  }
}

serve();
