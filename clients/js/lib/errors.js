"use strict";

/** A failed request. `code` is the node's error code. `status` is 0 if there was no response. */
class StoreError extends Error {
  /** Whether the write may have happened in spite of the error. */
  mayBeApplied = false;
  /**
   * How long too many replicas are known to have been down for this request, in seconds.
   * @type {number | undefined}
   */
  downFor;

  /** @param {string} message */
  constructor(message, status = 0, code = "unreachable") {
    super(message);
    this.name = NAMES.get(new.target) ?? new.target.name;
    this.status = status;
    this.code = code;
  }

  get isTransient() {
    return (
      this.status >= 500 ||
      [408, 429].includes(this.status) ||
      ["unreachable", "conflict", "wrong-cluster"].includes(this.code)
    );
  }
}

/** The counter would have gone below `min` or above `max`. Nothing was written. */
class OutOfRange extends StoreError {
  /** The expiry time of the counter. @type {Date | undefined} */
  expiresAt;
}

/** The write's condition was not met. Nothing was written. */
class ConditionFailed extends StoreError {
  /** The current version, if the key has a value. @type {string | undefined} */
  version;
}

/** The lock expired or was deleted, or its client was closed, before the work was done. */
class LockLost extends StoreError {}

/** A response began to arrive, but did not end. Programs see a plain `StoreError`. */
class IncompleteResponse extends StoreError {
  name = "StoreError";
}

/** A minifier renames classes, but not properties. @type {Map<Function, string>} */
const NAMES = new Map(
  Object.entries({ StoreError, OutOfRange, ConditionFailed, LockLost }).map(([name, kind]) => [
    kind,
    name,
  ]),
);

// A bundler may load the package twice while both copies share one client, as Next.js does. So
// `instanceof` looks for a mark that is the same in every copy.
for (const [kind, name] of NAMES) {
  const mark = Symbol.for(`a3-store.${name}`);
  Object.defineProperty(kind.prototype, mark, { value: true });
  Object.defineProperty(kind, Symbol.hasInstance, {
    value(/** @type {any} */ candidate) {
      // An application's subclass inherits this method, but has no mark of its own.
      if (this !== kind) return Function.prototype[Symbol.hasInstance].call(this, candidate);
      return candidate?.[mark] === true;
    },
  });
}

const closedError = () => new StoreError("the client was closed", 0, "closed");

const MAY_BE_APPLIED = "The write may have been applied";

/**
 * Node.js prints an error's stack, which has its own copy of the message.
 * @param {Error} error
 * @param {string} message
 */
function setMessage(error, message) {
  error.stack = error.stack?.replace(error.message, () => message);
  error.message = message;
}

/**
 * Records the outcome of a whole call. Its error may come from a retry that was refused, and must
 * not read as if nothing had been written.
 * @param {StoreError} error
 * @param {boolean} mayBeApplied
 */
function withOutcome(error, mayBeApplied) {
  error.mayBeApplied ||= mayBeApplied;
  const { message, status } = error;
  if (!error.mayBeApplied || message.includes(MAY_BE_APPLIED)) return error;

  // Programs match a response by its status at the start, and a network error by its reason at the
  // end.
  if (status) setMessage(error, `${message}. ${MAY_BE_APPLIED} nevertheless`);
  else setMessage(error, `${MAY_BE_APPLIED}: ${message}`);
  return error;
}

/**
 * @param {unknown} error
 * @returns {error is StoreError}
 */
const isTransient = (error) => error instanceof StoreError && error.isTransient;

// How often a write is sent as a new request, if its retries keep being overtaken.
const FRESH_REQUESTS_MAX = 3;

/**
 * Runs a plain write that must take effect, even if that undoes an update on top of an attempt.
 * @template T
 * @param {() => Promise<T>} write
 */
async function repeatIfOvertaken(write) {
  for (let count = 1; ; count++) {
    try {
      return await write();
    } catch (error) {
      if (Object(error).code !== "overtaken" || count === FRESH_REQUESTS_MAX) throw error;
    }
  }
}

module.exports = {
  ConditionFailed,
  IncompleteResponse,
  LockLost,
  OutOfRange,
  StoreError,
  closedError,
  isTransient,
  repeatIfOvertaken,
  setMessage,
  withOutcome,
};
