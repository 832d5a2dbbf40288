// Predicts whether the values that a call is about to read are large.
//
// A batch returns values as JSON, mostly in base64, so a large value is cheaper in a request of its
// own. Nodes do not tell the size in advance, but keys in one folder tend to have similar values.
"use strict";

// From this average size on, separate requests are faster than a batch.
const LARGE_VALUE_BYTES = 256 * 1024;
const FOLDERS_MAX = 1000;
// The weight of one value in the average, so that a single missing key does not change the method.
const SAMPLE_WEIGHT = 1 / 8;

/**
 * Returns what the first and the last key have in common, up to its last slash.
 * @param {string[]} keys
 */
function folderOf(keys) {
  const [first = ""] = keys;
  const last = keys.at(-1) ?? "";

  let length = 0;
  while (length < first.length && first[length] === last[length]) length++;
  return first.slice(0, first.slice(0, length).lastIndexOf("/") + 1);
}

/** The average size of the values that a client has recently read, by folder. */
class ValueSizes {
  /** @type {Map<string, number>} */
  #averages = new Map();

  /** @param {string} folder */
  areLarge(folder) {
    return (this.#averages.get(folder) ?? 0) >= LARGE_VALUE_BYTES;
  }

  /**
   * @param {string} folder
   * @param {number} bytes
   */
  setAverage(folder, bytes) {
    if (this.#averages.size >= FOLDERS_MAX) this.#averages.clear();
    this.#averages.set(folder, bytes);
  }

  /**
   * @param {string} folder
   * @param {number} bytes
   */
  addSample(folder, bytes) {
    const average = this.#averages.get(folder) ?? bytes;
    this.setAverage(folder, average + SAMPLE_WEIGHT * (bytes - average));
  }
}

module.exports = { ValueSizes, folderOf };
