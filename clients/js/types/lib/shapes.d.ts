export type Consistency = "one" | "quorum" | "all" | "linearizable";
export type Ttl = number | "keep" | "none";
/**
 * In a browser, `value` is a plain Uint8Array.
 */
export type Entry = {
    key: string;
    value: Buffer;
    version: string;
    contentType: string;
    expiresAt?: Date;
    text(): string;
    json(): any;
};
/**
 * An event of a watch. `synced` follows the events that report the current state.
 * Another watch can resume after the event from its `cursor`, which is undefined while the keys are
 * being listed. An expiry is a `delete` with `expired` set.
 */
export type Change = {
    kind: "put";
    key: string;
    value: Buffer;
    version: string;
    expiresAt?: Date;
    cursor?: string;
    text(): string;
    json(): any;
} | {
    kind: "delete";
    key: string;
    version: string;
    expired: boolean;
    cursor?: string;
} | {
    kind: "synced";
    cursor?: string;
};
export type Lock = {
    /**
     * The fencing token. A later holder's token compares greater as a string.
     */
    fence: string;
    held: boolean;
    /**
     * Aborts when the lock is lost, or the client is closed.
     */
    signal: AbortSignal;
};
export type Election = {
    readonly isLeader: boolean;
    readonly fence: string | undefined;
    close(): Promise<void>;
};
export type Mirror = ReadonlyMap<string, Entry> & {
    readonly stale: boolean;
    close(): Promise<void>;
};
export type Receipt = {
    key: string;
    version: string;
    consistency: Consistency;
    replicas: string[];
    acked: string[];
    hinted: Record<string, string>;
    strict: boolean;
    expires_at_ms?: number;
    value?: any;
};
export type Options = {
    token?: string | undefined;
    caFile?: string | undefined;
    /**
     * The time limit for a request, including retries.
     */
    timeout?: number | undefined;
    /**
     * The time limit for one attempt.
     */
    attemptTimeout?: number | undefined;
    /**
     * The level of reads and plain writes. Below `linearizable`,
     * a retried write may be applied twice.
     */
    consistency?: Consistency | undefined;
    /**
     * Whether a call fails immediately if every address refuses the
     * connection before any node has answered, or if replicas that it needs have long been down.
     */
    failFast?: boolean | undefined;
    /**
     * Whether `close()` also stops retries and the work of `lock`.
     */
    cancelOnClose?: boolean | undefined;
    /**
     * Replaces `console.warn`.
     */
    onWarning?: ((message: string) => void) | undefined;
};
/**
 * Each property may be missing or `undefined`, also with TypeScript's `exactOptionalPropertyTypes`.
 */
export type Optional<T> = { [Name in keyof T]?: T[Name] | undefined; };
export type Level = Optional<{
    consistency: Consistency;
}>;
export type ReadOptions = Level & Optional<{
    timeout: number;
    onTrace: (trace: any) => void;
}>;
export type ListOptions = Level & Optional<{
    after: string;
    before: string;
    reverse: boolean;
    delimiter: string;
    limit: number;
}>;
export type Receipts = Optional<{
    onReceipt: (receipt: Receipt) => void;
}>;
export type WriteOptions = ReadOptions & Receipts & Optional<{
    ifMatch: string;
    ifAbsent: boolean;
    ifExists: boolean;
    idempotencyKey: string;
}>;
export type PutOptions = WriteOptions & Optional<{
    ttl: Ttl;
    contentType: string;
}>;
