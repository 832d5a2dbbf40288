/** The condition of a write is false. Nothing was written. */
export class ConditionFailed extends StoreError {
    /** The current version, if the key has a value. @type {string | undefined} */
    version: string | undefined;
}
/** The lock expired or was deleted, or its client was closed, before the work was done. */
export class LockLost extends StoreError {
}
/** An addition that would pass `min` or `max`. Nothing was written. */
export class OutOfRange extends StoreError {
    /** The expiry time of the counter. @type {Date | undefined} */
    expiresAt: Date | undefined;
}
/** A failed request. `code` is that of the node's problem. Without a response, the status is 0. */
export class StoreError extends Error {
    /** @param {string} message */
    constructor(message: string, status?: number, code?: string);
    /** Whether the write may have happened in spite of the error. */
    mayBeApplied: boolean;
    /**
     * If the request needs both of two replicas, for how many seconds one has been down.
     * @type {number | undefined}
     */
    downFor: number | undefined;
    status: number;
    code: string;
    get isTransient(): boolean;
}
export function closedError(): StoreError;
/**
 * @param {unknown} error
 * @returns {error is StoreError}
 */
export function isTransient(error: unknown): error is StoreError;
