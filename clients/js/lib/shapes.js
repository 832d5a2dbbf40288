// The types that users see. All durations are seconds.
"use strict";

/** @typedef {"one" | "quorum" | "all" | "linearizable"} Consistency */
/** @typedef {number | "keep" | "none"} Ttl */
/**
 * In a browser, `value` is a plain Uint8Array.
 * @typedef {{key: string, value: Buffer, version: string, contentType: string, expiresAt?: Date,
 *   text(): string, json(): any}} Entry
 */
/**
 * An event of a watch. `synced` follows the events that report the current state.
 * Another watch can resume after the event from its `cursor`, which is undefined while the keys are
 * being listed. An expiry is a `delete` with `expired` set.
 * @typedef {{kind: "put", key: string, value: Buffer, version: string, expiresAt?: Date, cursor?:
 *   string, text(): string, json(): any} | {kind: "delete", key: string, version: string, expired:
 *   boolean, cursor?: string} | {kind: "synced", cursor?: string}} Change
 */
/**
 * @typedef {object} Lock
 * @property {string} fence The fencing token. A later holder's token compares greater as a string.
 * @property {boolean} held
 * @property {AbortSignal} signal Aborts when the lock is lost, or the client is closed.
 */
/**
 * @typedef {{readonly isLeader: boolean, readonly fence: string | undefined, close():
 *   Promise<void>}} Election
 */
/**
 * @typedef {ReadonlyMap<string, Entry> & {readonly stale: boolean, close(): Promise<void>}} Mirror
 */
/**
 * @typedef {{key: string, version: string, consistency: Consistency, replicas: string[], acked:
 *   string[], hinted: Record<string, string>, strict: boolean, expires_at_ms?: number, value?:
 *   any}} Receipt
 */
/**
 * @typedef {object} Options
 * @property {string} [token]
 * @property {string} [caFile]
 * @property {number} [timeout] The time limit for a request, including retries.
 * @property {number} [attemptTimeout] The time limit for one attempt.
 * @property {Consistency} [consistency] The level of reads and plain writes. Below `linearizable`,
 *   a retried write may be applied twice.
 * @property {boolean} [failFast] Whether a call fails immediately if every address refuses the
 *   connection before any node has answered, or if replicas that it needs have long been down.
 * @property {boolean} [cancelOnClose] Whether `close()` also stops retries and the work of `lock`.
 * @property {(message: string) => void} [onWarning] Replaces `console.warn`.
 */
/**
 * Each property may be missing or `undefined`, also with TypeScript's `exactOptionalPropertyTypes`.
 * @template T
 * @typedef {{[Name in keyof T]?: T[Name] | undefined}} Optional
 */
/** @typedef {Optional<{consistency: Consistency}>} Level */
/** @typedef {Level & Optional<{timeout: number, onTrace: (trace: any) => void}>} ReadOptions */
/**
 * @typedef {Level & Optional<{after: string, before: string, reverse: boolean, delimiter: string,
 *   limit: number}>} ListOptions
 */
/** @typedef {Optional<{onReceipt: (receipt: Receipt) => void}>} Receipts */
/**
 * @typedef {ReadOptions & Receipts & Optional<{ifMatch: string, ifAbsent: boolean, ifExists:
 *   boolean, idempotencyKey: string}>} WriteOptions
 */
/** @typedef {WriteOptions & Optional<{ttl: Ttl, contentType: string}>} PutOptions */

module.exports = {};
