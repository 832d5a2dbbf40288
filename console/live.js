/**
 * The page's only stream: snapshots of the cluster, events, and the state of the connection.
 *
 * @typedef {import("./types").Listener} Listener
 */
import * as session from "./session.js";

/** Milliseconds to wait for the next snapshot. The node sends one each second. */
const SILENCE_MS = 3_500;
/** Milliseconds between two attempts to open the stream. */
const AGAIN_MS = 2_000;

/**
 * Calls `receive` for each event of a stream, until it ends. The browser's own `EventSource` sends
 * no token, and hides the status of a response.
 * @param {Response} response @param {(name: string, data: string, id: string) => void} receive
 */
async function read(response, receive) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      const field = name => event.split("\n").filter(line => line.startsWith(`${name}: `)).map(line => line.slice(name.length + 2)).join("\n");
      receive(field("event"), field("data"), field("id"));
    }
  }
}

/** The problem in a response without success. @param {Response} response @returns {Promise<import("./types").Problem | undefined>} */
const problemOf = response => response.json().catch(() => undefined);

/**
 * Follows the stream while the page is visible. Browsers open six connections to a node for all of
 * their tabs, so a hidden tab closes its own.
 * @param {Listener} listener
 */
export function listen(listener) {
  const seen = new Set();
  let stream = new AbortController(), timer, last = "";

  const receive = (name, data, id) => {
    // The node may hang, so an open but silent connection is replaced.
    clearTimeout(timer);
    timer = setTimeout(lost, SILENCE_MS);
    if (name === "cluster") {
      const snapshot = JSON.parse(data);
      session.describe(snapshot.token);
      listener.connection("live");
      listener.snapshot(snapshot);
    }
    if (name !== "event" || seen.has(id)) return;
    seen.add(id);
    last = id;
    listener.event(JSON.parse(data));
  };
  const lost = () => {
    session.proceed();
    listener.connection("lost");
    open();
  };

  async function open() {
    stream.abort();
    clearTimeout(timer);
    const { signal } = (stream = new AbortController());
    timer = setTimeout(lost, SILENCE_MS + AGAIN_MS);
    const headers = { ...session.authorization(), Accept: "text/event-stream", ...(last ? { "Last-Event-ID": last } : {}) };
    const began = performance.now();
    let problem;
    try {
      const response = await fetch("cluster/events", { headers, signal, cache: "no-store", credentials: "omit" });
      if (response.ok) await read(response, receive);
      else problem = await problemOf(response);
    } catch {
      // The connection is lost, or this page has closed it.
    }
    if (signal.aborted) return;
    clearTimeout(timer);

    if (["needs-token", "not-allowed"].includes(problem?.code)) {
      if (!session.refuse(problem.detail)) listener.connection("locked");
      return;
    }
    session.proceed();
    listener.connection("lost", problem?.detail);
    // A revocation breaks the stream without a reason, which only the next attempt reveals.
    timer = setTimeout(open, began + AGAIN_MS - performance.now());
  }

  function follow() {
    listener.connection("connecting");
    if (!document.hidden) return open();
    stream.abort();
    clearTimeout(timer);
  }

  document.addEventListener("visibilitychange", follow);
  follow();
}
