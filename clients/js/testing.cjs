// A real cluster for tests, with fault injection.
"use strict";

const { execFile, spawn } = require("node:child_process");
const { once } = require("node:events");
const { mkdtemp, writeFile } = require("node:fs/promises");
const { tmpdir } = require("node:os");
const { join } = require("node:path");
const { createInterface } = require("node:readline");
const { connect } = require("./index.js");
const { findBinary } = require("./lib/program.js");
const redirects = require("./lib/redirects.js");
const { onAbort } = require("./lib/time.js");

const VARIABLES = ["A3_HOST", "A3_DEV_DIR", "A3_TOKEN", "A3_CA_FILE", redirects.CLUSTER_IDS];
// The cluster runs until this script exits. Its stdin closes if the tests are killed, so no node
// outlives them.
const QUOTED_VARIABLES = VARIABLES.map((name) => `"$${name}"`).join(" ");
const KEEPALIVE_SCRIPT = `printf '%s\\n' ${QUOTED_VARIABLES}; read -r line; true`;
const COMMAND_LIMITS = { timeout: 120_000, maxBuffer: 256 * 2 ** 20 };
const REPORTED_KEYS_MAX = 5;

// Hooks may run before the first cluster starts, and after the last one has closed.
redirects.confineWrites();

/**
 * @typedef {object} ClusterOptions
 * @property {number} [nodes] 3 by default.
 * @property {number} [copies] 3 by default.
 * @property {boolean} [secure] Whether clients need TLS and an access token.
 * @property {Record<string, string>} [settings] The settings of each node, such as `DEFAULT_TTL`.
 */

/**
 * A fault is in effect once this is fulfilled. `during(work)` waits for that, runs the work, and
 * heals the fault.
 * @typedef {Promise<{ heal(): Promise<void> }> & { during<T>(work: () => T): Promise<Awaited<T>> }}
 *   Fault
 */

/** @typedef {ReturnType<typeof connect>} Store */
/**
 * @typedef {{ after(hook: () => Promise<void>): void, diagnostic(message: string): void, signal?:
 *   AbortSignal, passed?: boolean }} NodeContext
 */
/**
 * @typedef {{ onTestFinished(hook: () => Promise<void>): void, task: { result?: { state: string } }
 *   }} VitestContext
 */

const binary = () => process.env.A3_BINARY || findBinary();
const baseEnv = () =>
  Object.fromEntries(Object.entries(process.env).filter(([name]) => !VARIABLES.includes(name)));

/** Replaces a report section that failed, so that its error cannot mask the test failure. */
const unavailableSection = (/** @type {Error & { stderr?: string }} */ error) =>
  `  not available: ${(error.stderr || error.message).split("\n")[0]}`;

/**
 * @typedef {{ kind: string, node: string | null, at_ms: number, text: string, value?: string,
 *   version?: string, cause?: string, anomaly?: string, [field: string]: unknown }} TimelineEvent
 */

/** The history of a key. */
class Timeline {
  /**
   * @param {TimelineEvent[]} events
   * @param {string} svg
   */
  constructor(events, svg) {
    /** In causal order, as in `a3 dev timeline KEY -o json`. */
    this.events = events;
    /** One sentence per event. */
    this.sentences = events.map((event) => event.text);
    this.svg = svg;
  }

  /** Writes the diagram to an SVG file. */
  save(/** @type {string} */ path) {
    return writeFile(path, this.svg);
  }

  toString() {
    return this.sentences.join("\n");
  }
}

/** A test cluster. Nodes are numbered from 1, and durations are in seconds. */
class Cluster {
  #stop;
  #endRedirect;
  #startedAt = performance.now();
  /** @type {string[]} */
  #commands = [];
  /** @type {Store[]} */
  #stores = [];
  /** @type {Set<string>} */
  #startupLogs = new Set();

  /**
   * Starts an empty cluster on free ports.
   * @param {ClusterOptions} [options]
   */
  static async start({ nodes = 3, copies = 3, secure = false, settings = {}, ...unknown } = {}) {
    if (Object.keys(unknown).length)
      throw new TypeError(
        `expected nodes, copies, secure or settings, got ${Object.keys(unknown)}`,
      );

    const options = [
      `--nodes=${nodes}`,
      `--rf=${Math.min(copies, nodes)}`,
      ...(secure ? ["--secure"] : []),
    ];
    // Detaching shields the cluster from Ctrl-C, so cleanup code can still use it.
    const child = spawn(binary(), ["dev", ...options, "--", "/bin/sh", "-c", KEEPALIVE_SCRIPT], {
      env: { ...baseEnv(), ...settings },
      detached: true,
    });
    await once(child, "spawn").catch((cause) => {
      throw new Error(
        `could not run ${binary()}. Put a3 on the PATH, or set A3_BINARY to its path`,
        { cause },
      );
    });

    let errors = "";
    child.stderr.on("data", (text) => (errors = (errors + text).slice(-10_000)));
    const closed = once(child, "close");

    /** @type {[string, string][]} */
    const variables = [];
    for await (const line of createInterface(child.stdout)) {
      variables.push([VARIABLES[variables.length], line]);
      if (variables.length < VARIABLES.length) continue;

      const env = Object.fromEntries(variables.filter(([, value]) => value));
      const cluster = new Cluster(env, () => {
        child.stdin.destroy();
        return closed;
      });
      cluster.#startupLogs = new Set(await cluster.#logLines().catch(() => []));
      return cluster;
    }

    await closed;
    throw new Error(`${binary()} failed to start a cluster:\n${errors}`);
  }

  /**
   * @private
   * @param {Record<string, string>} env
   * @param {() => Promise<unknown>} stop
   */
  constructor(env, stop) {
    if (!stop) throw new TypeError("use `await Cluster.start()`");
    /** The environment variables that point another process at this cluster. */
    this.env = env;
    this.addresses = env.A3_HOST.split(",");
    this.#endRedirect = redirects.begin(env);
    this.#stop = stop;
  }

  /** Closes the clients created by `connect`, stops the nodes and deletes their data. */
  async close() {
    this.#endRedirect();
    await Promise.all(this.#stores.splice(0).map((store) => store.close())).finally(this.#stop);
  }

  /**
   * Returns a client for the given `nodes`, or for all nodes by default. Other options are passed
   * to the package's `connect`.
   * @param {import("./index.js").Options & { nodes?: number[] }} [options]
   */
  connect(options = {}) {
    if (typeof options !== "object") throw new TypeError("expected options such as { nodes: [1] }");
    const { nodes, ...rest } = options;
    const addresses = nodes?.map((node) => this.addresses[node - 1]) ?? this.addresses;
    if (!addresses.every(Boolean))
      throw new RangeError(
        `the nodes are numbered from 1 to ${this.addresses.length}, got ${nodes}`,
      );

    const store = connect(addresses, {
      token: this.env.A3_TOKEN,
      caFile: this.env.A3_CA_FILE,
      ...rest,
    });
    this.#stores.push(store);
    return store;
  }

  /** Kills the process, like `kill -9`. */
  kill(/** @type {number} */ node) {
    return this.#fault("kill", [node]);
  }

  /** Shuts the node down gracefully. */
  stop(/** @type {number} */ node) {
    return this.#fault("stop", [node]);
  }

  /** Pauses the process. Clients can connect but get no response. */
  pause(/** @type {number} */ node) {
    return this.#fault("pause", [node]);
  }

  /**
   * Cuts a node or a group off from these other nodes, or from all the rest, as in
   * `cut([1, 2], [3, 4, 5])`. Clients still reach both sides.
   * @param {number | number[]} node
   * @param {(number | number[])[]} others
   */
  cut(node, ...others) {
    const group = [node].flat();
    const farSide = others.length ? [others.flat().join(",")] : [];

    // `heal` takes one node at a time.
    const scope = others.length ? farSide : ["--only", "cut"];
    const healCommands = group.map((member) => [member, ...scope]);
    return this.#fault("cut", [group.join(","), ...farSide], healCommands);
  }

  /** Delays each message between the node and the other nodes. */
  slow(/** @type {number} */ node, /** @type {number} */ seconds) {
    return this.#fault("slow", [node, `${Math.round(seconds * 1000)}ms`]);
  }

  /** Moves the node's clock forward, or backward if `seconds` is negative. */
  clock(/** @type {number} */ node, /** @type {number} */ seconds) {
    return this.#fault("clock", [
      node,
      `${seconds < 0 ? "-" : "+"}${Math.round(Math.abs(seconds) * 1000)}ms`,
    ]);
  }

  /** Fills the disk. The node rejects new values but still accepts deletes. */
  fill(/** @type {number} */ node) {
    return this.#fault("fill", [node]);
  }

  /** Freezes the disk. The node keeps responding, but its writes hang. */
  freeze(/** @type {number} */ node) {
    return this.#fault("freeze", [node]);
  }

  /**
   * Applies the next write at this node, or at each node, and loses its response.
   * @param {number} [node]
   */
  drop(node) {
    return this.#fault("drop", node === undefined ? [] : [node]);
  }

  /**
   * Clears the faults on this node, or on all nodes by default.
   * @param {number} [node]
   */
  async heal(node) {
    await this.run("dev", "heal", ...(typeof node === "number" ? [node] : []));
  }

  /** Runs an `a3` command on this cluster, as in `run("status")`, and returns its output. */
  run(/** @type {(string | number)[]} */ ...args) {
    const seconds = (performance.now() - this.#startedAt) / 1000;
    this.#commands.push(`${seconds.toFixed(1).padStart(5)} s  a3 ${args.join(" ")}`);
    return this.#a3(args.map(String));
  }

  /** Returns the requests, messages and disk writes of this key so far, from any client. */
  async timeline(/** @type {string} */ key) {
    const svg = await this.#timeline("svg", key); // First, because its errors are plain text.
    return new Timeline(JSON.parse(await this.#timeline("json", key)).events, svg);
  }

  /**
   * Returns the faults so far, and the last lines of the nodes' logs. It also saves the timelines
   * of the most recently used keys in a new temporary directory, and lists their paths.
   */
  async report() {
    const logs = await this.#logsSinceStartup().catch(unavailableSection);
    return [
      "Faults and commands:",
      this.#commands.join("\n") || "  none",
      "Last lines of the nodes:",
      logs,
      "Timelines of the most recently used keys:",
      await this.#saveTimelines().catch(unavailableSection),
    ].join("\n");
  }

  async #logLines() {
    return (await this.#a3(["dev", "logs", "--no-follow"])).split("\n");
  }

  async #logsSinceStartup() {
    const lines = (await this.#logLines()).filter((line) => !this.#startupLogs.has(line));
    return lines.join("\n") || "  none";
  }

  async #saveTimelines() {
    /** @type {{ key: string }[]} */
    const recent = JSON.parse(await this.#timeline("json")).slice(0, REPORTED_KEYS_MAX);
    if (!recent.length) return "  none";

    const directory = await mkdtemp(join(tmpdir(), "a3-timelines-"));
    const saving = recent.map(async ({ key }, index) => {
      // The number keeps file names unique when two keys sanitize to the same text.
      const name = `${index + 1}-${key.replace(/[^A-Za-z0-9]+/g, "-").slice(0, 60)}.svg`;
      const path = join(directory, name);
      const svg = await this.#timeline("svg", key);
      await writeFile(path, svg);
      if (!svg.includes(">Not shown: ")) return `  ${path}`;

      // By the time somebody reads the report, the cluster and its recording are gone.
      const fullPath = path.replace(/svg$/, "all.svg");
      const fullSvg = await this.#a3(["dev", "timeline", "--all", "-o", "svg", "--", key]);
      await writeFile(fullPath, fullSvg);
      return `  ${path}\n    with all events: ${fullPath}`;
    });
    return (await Promise.all(saving.map((line) => line.catch(unavailableSection)))).join("\n");
  }

  #timeline(/** @type {string} */ output, /** @type {string[]} */ ...key) {
    return this.#a3(["dev", "timeline", "-o", output, "--", ...key]);
  }

  /**
   * @param {string[]} args
   * @returns {Promise<string>}
   */
  #a3(args) {
    return new Promise((resolve, reject) => {
      const options = { env: { ...baseEnv(), ...this.env }, ...COMMAND_LIMITS };
      execFile(binary(), args, options, (error, stdout, stderr) => {
        if (error) return reject(Object.assign(error, { message: error.message + stdout, stderr }));
        // The CLI draws a trace on stderr, so that it stays out of a pipe.
        if (args.includes("--trace")) return resolve(stderr + stdout);
        process.stderr.write(stderr);
        resolve(stdout);
      }).stdin?.destroy();
    });
  }

  /**
   * @param {string} kind
   * @param {(string | number)[]} args
   * @returns {Fault}
   */
  #fault(kind, args, healCommands = [[...args.slice(0, 1), "--only", kind]]) {
    const heal = async () => {
      for (const healArgs of healCommands) await this.run("dev", "heal", ...healArgs);
    };
    const injection = this.run("dev", kind, ...args).then(() => ({ heal }));

    /** @type {Fault["during"]} */
    const during = async (work) => {
      await injection;
      try {
        return await work();
      } finally {
        await heal();
      }
    };
    return Object.assign(injection, { during });
  }
}

/**
 * Starts a cluster that lasts for one `node:test` or Vitest test, and prints the cluster's report
 * if the test fails.
 * @param {NodeContext | VitestContext} context The argument passed to the test function.
 * @param {ClusterOptions} [options]
 */
async function testCluster(context, options) {
  if (!["after", "onTestFinished"].some((hook) => hook in Object(context))) {
    throw new TypeError(
      "expected a test context from node:test or Vitest. " +
        "With other runners, use Cluster.start()",
    );
  }

  const starting = Cluster.start(options);
  const finish = async (
    /** @type {boolean} */ hasFailed,
    /** @type {(report: string) => void} */ print,
  ) => {
    const cluster = await starting.catch(() => undefined); // The test has reported this error.
    if (cluster && hasFailed) print(await cluster.report());
    // node:test runs the test's own `after` hooks later, and then aborts the signal.
    if ("passed" in context && context.signal) onAbort(context.signal, () => void cluster?.close());
    else await cluster?.close();
  };

  // Before version 20.12, Node.js does not tell whether the test has passed.
  if ("after" in context)
    context.after(() =>
      finish(!context.passed, (report) =>
        report.split("\n").forEach((line) => context.diagnostic(line)),
      ),
    );
  else context.onTestFinished(() => finish(context.task.result?.state === "fail", console.error));
  return starting;
}

module.exports = { Cluster, Timeline, testCluster };
