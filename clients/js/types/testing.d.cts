export type ClusterOptions = {
    /**
     * 3 by default.
     */
    nodes?: number | undefined;
    /**
     * 3 by default.
     */
    copies?: number | undefined;
    /**
     * Whether clients need TLS and an access token.
     */
    secure?: boolean | undefined;
    /**
     * The settings of each node, such as `DEFAULT_TTL`.
     */
    settings?: Record<string, string> | undefined;
};
/**
 * A fault is in effect once this is fulfilled. `during(work)` waits for that, runs the work, and
 * heals the fault.
 */
export type Fault = Promise<{
    heal(): Promise<void>;
}> & {
    during<T>(work: () => T): Promise<Awaited<T>>;
};
export type Store = ReturnType<typeof connect>;
export type NodeContext = {
    after(hook: () => Promise<void>): void;
    diagnostic(message: string): void;
    signal?: AbortSignal;
    passed?: boolean;
};
export type VitestContext = {
    onTestFinished(hook: () => Promise<void>): void;
    task: {
        result?: {
            state: string;
        };
    };
};
export type TimelineEvent = {
    kind: string;
    node: string | null;
    at_ms: number;
    text: string;
    value?: string;
    version?: string;
    cause?: string;
    anomaly?: string;
    [field: string]: unknown;
};
/** A test cluster. Nodes are numbered from 1, and durations are in seconds. */
export class Cluster {
    /**
     * Starts an empty cluster on free ports.
     * @param {ClusterOptions} [options]
     */
    static start({ nodes, copies, secure, settings, ...unknown }?: ClusterOptions): Promise<Cluster>;
    /**
     * @private
     * @param {Record<string, string>} env
     * @param {() => Promise<unknown>} stop
     */
    private constructor();
    /** The environment variables that point another process at this cluster. */
    env: Record<string, string>;
    addresses: string[];
    /** Closes the clients created by `connect`, stops the nodes and deletes their data. */
    close(): Promise<void>;
    /**
     * Returns a client for the given `nodes`, or for all nodes by default. Other options are passed
     * to the package's `connect`.
     * @param {import("./index.js").Options & { nodes?: number[] }} [options]
     */
    connect(options?: import("./index.js").Options & {
        nodes?: number[];
    }): import("./index.js").Store;
    /** Kills the process, like `kill -9`. */
    kill(node: number): Fault;
    /** Shuts the node down gracefully. */
    stop(node: number): Fault;
    /** Pauses the process. Clients can connect but get no response. */
    pause(node: number): Fault;
    /**
     * Cuts a node or a group off from these other nodes, or from all the rest, as in
     * `cut([1, 2], [3, 4, 5])`. Clients still reach both sides.
     * @param {number | number[]} node
     * @param {(number | number[])[]} others
     */
    cut(node: number | number[], ...others: (number | number[])[]): Fault;
    /** Delays each message between the node and the other nodes. */
    slow(node: number, seconds: number): Fault;
    /** Moves the node's clock forward, or backward if `seconds` is negative. */
    clock(node: number, seconds: number): Fault;
    /** Fills the disk. The node rejects new values but still accepts deletes. */
    fill(node: number): Fault;
    /** Freezes the disk. The node keeps responding, but its writes hang. */
    freeze(node: number): Fault;
    /**
     * Applies the next write at this node, or at each node, and loses its response.
     * @param {number} [node]
     */
    drop(node?: number): Fault;
    /**
     * Clears the faults on this node, or on all nodes by default.
     * @param {number} [node]
     */
    heal(node?: number): Promise<void>;
    /** Runs an `a3` command on this cluster, as in `run("status")`, and returns its output. */
    run(...args: (string | number)[]): Promise<string>;
    /** Returns the requests, messages and disk writes of this key so far, from any client. */
    timeline(key: string): Promise<Timeline>;
    /**
     * Returns the faults so far, and the last lines of the nodes' logs. It also saves the timelines
     * of the most recently used keys in a new temporary directory, and lists their paths.
     */
    report(): Promise<string>;
    #private;
}
/**
 * @typedef {{ kind: string, node: string | null, at_ms: number, text: string, value?: string,
 *   version?: string, cause?: string, anomaly?: string, [field: string]: unknown }} TimelineEvent
 */
/** The history of a key. */
export class Timeline {
    /**
     * @param {TimelineEvent[]} events
     * @param {string} svg
     */
    constructor(events: TimelineEvent[], svg: string);
    /** In causal order, as in `a3 dev timeline KEY -o json`. */
    events: TimelineEvent[];
    /** One sentence per event. */
    sentences: string[];
    svg: string;
    /** Writes the diagram to an SVG file. */
    save(path: string): Promise<void>;
    toString(): string;
}
/**
 * Starts a cluster that lasts for one `node:test` or Vitest test, and prints the cluster's report
 * if the test fails.
 * @param {NodeContext | VitestContext} context The argument passed to the test function.
 * @param {ClusterOptions} [options]
 */
export function testCluster(context: NodeContext | VitestContext, options?: ClusterOptions): Promise<Cluster>;
import { connect } from "./index.js";
