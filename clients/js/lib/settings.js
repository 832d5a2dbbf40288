// Fills in missing `connect` arguments from the same environment variables that the CLI reads.
"use strict";

const check = require("./check.js");
const { getEnv } = require("./platform.js");
const { testVariables } = require("./redirects.js");

const DEV_NODES = "127.0.0.1:8001,127.0.0.1:8002,127.0.0.1:8003";

/**
 * Turns a node of the default `a3 dev`, such as `n2`, into its port.
 * @param {string} address
 */
function expand(address) {
  const [, number] = /^n?([1-5]?\d)$/.exec(address) ?? [];
  if (!number) return address;
  if (!getEnv("A3_DEV_DIR")) return String(8000 + Number(number));
  throw new RangeError(
    `A3_HOST contains "${address}", whose port depends on A3_DEV_DIR. ` +
      "Use the address that `a3 dev ls` prints",
  );
}

/** @param {URL} url */
const hasTls = (url) => url.protocol === "https:";

/**
 * Like the CLI, a client never lets A3_TOKEN leave this machine without TLS.
 * @param {URL} url
 */
const isPrivate = (url) => hasTls(url) || /^(localhost|127(\.\d+){3}|\[::1\])$/.test(url.hostname);

/**
 * @param {string | string[] | undefined} addresses
 * @param {import("./shapes.js").Options} options
 */
function withEnvironment(addresses, options) {
  const nodes = addresses ?? getEnv("A3_HOST")?.replace(/[^,\s]+/g, expand) ?? DEV_NODES;
  const test = addresses === undefined ? testVariables() : undefined;
  const caFile = options.caFile ?? test?.A3_CA_FILE ?? getEnv("A3_CA_FILE") ?? getEnv("CLUSTER_CA");
  const token = options.token ?? test?.A3_TOKEN ?? getEnv("A3_TOKEN");

  const urls = check.addresses(
    nodes,
    Boolean(options.token || caFile || (token && !check.addresses(nodes, false).every(isPrivate))),
  );
  return {
    ...options,
    urls: urls.map(String),
    token: urls.every(isPrivate) ? token : options.token,
    caFile: urls.some(hasTls) ? (caFile ?? getEnv("SSL_CERT_FILE")) : undefined,
  };
}

module.exports = { withEnvironment };
