/** The write's condition was not met. Nothing was written. */
export class ConditionFailed extends StoreError {
    /** The current version, if the key has a value. @type {string | undefined} */
    version: string | undefined;
}
/** A response began to arrive, but did not end. Programs see a plain `StoreError`. */
export class IncompleteResponse extends StoreError {
}
/** The lock expired or was deleted, or its client was closed, before the work was done. */
export class LockLost extends StoreError {
}
/** The counter would have gone below `min` or above `max`. Nothing was written. */
export class OutOfRange extends StoreError {
    /** The expiry time of the counter. @type {Date | undefined} */
    expiresAt: Date | undefined;
}
/** A failed request. `code` is the node's error code. `status` is 0 if there was no response. */
export class StoreError extends Error {
    /** @param {string} message */
    constructor(message: string, status?: number, code?: string);
    /** Whether the write may have happened in spite of the error. */
    mayBeApplied: boolean;
    /**
     * How long too many replicas are known to have been down for this request, in seconds.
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
/**
 * Runs a plain write that must take effect, even if that undoes an update on top of an attempt.
 * @template T
 * @param {() => Promise<T>} write
 */
export function repeatIfOvertaken<T>(write: () => Promise<T>): Promise<T>;
/**
 * Node.js prints an error's stack, which has its own copy of the message.
 * @param {Error} error
 * @param {string} message
 */
export function setMessage(error: Error, message: string): void;
/**
 * Records the outcome of a whole call. Its error may come from a retry that was refused, and must
 * not read as if nothing had been written.
 * @param {StoreError} error
 * @param {boolean} mayBeApplied
 */
export function withOutcome(error: StoreError, mayBeApplied: boolean): StoreError;
