// Completes the arguments of `connect` from the variables that the commands read.
"use strict";

const check = require("./check.js");
const { variable } = require("./platform.js");
const { testVariables } = require("./redirects.js");

const DEV_NODES = "127.0.0.1:8001,127.0.0.1:8002,127.0.0.1:8003";

/**
 * Turns a node of the default `a3 dev`, such as `n2`, into its port.
 * @param {string} address
 */
function expand(address) {
  const [, number] = /^n?([1-5]?\d)$/.exec(address) ?? [];
  if (!number) return address;
  if (!variable("A3_DEV_DIR")) return String(8000 + Number(number));
  throw new RangeError(
    `A3_HOST has "${address}", whose port depends on A3_DEV_DIR. ` +
      "Use the address that `a3 dev ls` prints",
  );
}

/** @param {URL} url */
const hasTls = (url) => url.protocol === "https:";

/**
 * Like the commands, a client never lets A3_TOKEN leave this machine without TLS.
 * @param {URL} url
 */
const isPrivate = (url) => hasTls(url) || /^(localhost|127(\.\d+){3}|\[::1\])$/.test(url.hostname);

/**
 * @param {string | string[] | undefined} addresses
 * @param {import("./shapes.js").Options} options
 */
function withVariables(addresses, options) {
  const nodes = addresses ?? variable("A3_HOST")?.replace(/[^,\s]+/g, expand) ?? DEV_NODES;
  const test = addresses === undefined ? testVariables() : undefined;
  const caFile =
    options.caFile ?? test?.A3_CA_FILE ?? variable("A3_CA_FILE") ?? variable("CLUSTER_CA");
  const token = options.token ?? test?.A3_TOKEN ?? variable("A3_TOKEN");

  const urls = check.addresses(
    nodes,
    Boolean(options.token || caFile || (token && !check.addresses(nodes, false).every(isPrivate))),
  );
  return {
    ...options,
    urls: urls.map(String),
    token: urls.every(isPrivate) ? token : options.token,
    caFile: urls.some(hasTls) ? (caFile ?? variable("SSL_CERT_FILE")) : undefined,
  };
}

module.exports = { withVariables };
