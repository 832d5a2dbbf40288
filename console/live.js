/**
 * The page's only stream: snapshots of the cluster, events, and the state of the connection.
 *
 * @typedef {import("./types").Listener} Listener
 */
import { authorization } from "./session.js";

/** Milliseconds to wait for the next snapshot. The node sends one each second. */
const SILENCE_MS = 3_500;
/** Milliseconds before a retry. */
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

/** The reason in a response without success. @param {Response} response @returns {Promise<string | undefined>} */
const detail = response => response.json().then(problem => problem.detail, () => undefined);

/**
 * Follows the stream while the page is visible. Browsers open six connections to a node for all of
 * their tabs, so a hidden tab closes its own.
 * @param {Listener} listener
 * @returns {() => void} opens the stream again at once
 */
export function listen(listener) {
  const seen = new Set();
  let stream = new AbortController(), timer, last = "";

  const receive = (name, data, id) => {
    // The node may hang, so an open but silent connection is replaced.
    clearTimeout(timer);
    timer = setTimeout(lost, SILENCE_MS);
    if (name === "cluster") {
      listener.connection("live");
      listener.snapshot(JSON.parse(data));
    }
    if (name !== "event" || seen.has(id)) return;
    seen.add(id);
    last = id;
    listener.event(JSON.parse(data));
  };
  const lost = () => {
    listener.connection("lost");
    open();
  };

  async function open() {
    stream.abort();
    clearTimeout(timer);
    const { signal } = (stream = new AbortController());
    timer = setTimeout(lost, SILENCE_MS + AGAIN_MS);
    const headers = { ...authorization(), Accept: "text/event-stream", ...(last ? { "Last-Event-ID": last } : {}) };
    let refusal;
    try {
      const response = await fetch("cluster/events", { headers, signal, cache: "no-store", credentials: "omit" });
      if ([401, 403].includes(response.status)) {
        clearTimeout(timer);
        const reason = headers.Authorization && await detail(response);
        if (!signal.aborted) listener.connection("locked", reason);
        return;
      }
      if (response.ok) await read(response, receive);
      else refusal = await detail(response);
    } catch {
      // The connection is lost, or this page has closed it.
    }
    if (signal.aborted) return;
    listener.connection("lost", refusal);
    clearTimeout(timer);
    timer = setTimeout(open, AGAIN_MS);
  }

  function follow() {
    listener.connection("connecting");
    if (!document.hidden) return open();
    stream.abort();
    clearTimeout(timer);
  }

  document.addEventListener("visibilitychange", follow);
  follow();
  return follow;
}
