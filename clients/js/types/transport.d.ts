/** @param {string} path @param {Record<string, string | number | undefined>} query */
export function target(path: string, query: Record<string, string | number | undefined>): string;
/** A failed request. `code` is the code of the node's problem, or `unreachable` or `untrusted` with the status 0. */
export class StoreError extends Error {
    /** @param {string} message */
    constructor(message: string, status?: number, code?: string);
    /** Whether the write may have happened in spite of the error. */
    mayBeApplied: boolean;
    status: number;
    code: string;
    get isTransient(): boolean;
}
/** An addition that would pass `min` or `max`. Nothing was written. */
export class OutOfRange extends StoreError {
    /** The expiry time of the counter. @type {Date | undefined} */
    expiresAt: Date | undefined;
}
export function now(): number;
export function pause(attempt: number): Promise<void>;
/** Sends requests without a route to one node until it fails, and then to the next one. */
export class Transport {
    /**
     * @param {string[]} addresses
     * @param {{token?: string, caFile?: string, timeout?: number, attemptTimeout?: number}} options
     */
    constructor(addresses: string[], { token, caFile, timeout, attemptTimeout }: {
        token?: string;
        caFile?: string;
        timeout?: number;
        attemptTimeout?: number;
    });
    timeout: number;
    attemptTimeout: number;
    close(): void;
    /**
     * Retries until the status is 2xx or expected, the error is permanent, or the deadline has passed.
     * @param {string} method @param {string} path @param {Request} request
     */
    request(method: string, path: string, request?: Request): Promise<Response>;
    /**
     * Yields the events of one connection. Ends with an error.
     * @param {string} path @param {AbortSignal} [signal]
     * @returns {AsyncGenerator<{name: string, data: any, id?: string}>}
     */
    events(path: string, signal?: AbortSignal): AsyncGenerator<{
        name: string;
        data: any;
        id?: string;
    }>;
    #private;
}
export type Response = {
    status: number;
    version: string;
    contentType: string;
    expiresAt?: Date;
    body: Buffer;
};
export type Request = {
    body?: string | Uint8Array;
    headers?: Record<string, string>;
    expected?: number;
    timeout?: number;
};
