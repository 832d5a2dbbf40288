// Reaches a3.store through the store for express-session. A key is a session ID.
"use strict";

const { Cookie } = require("express-session");
const { TTL_SECONDS, requirePackage } = require("./shared.cjs");

const { connect } = requirePackage("index.js");
const { SessionStore } = requirePackage("express-session.js");

function newCookie() {
  return new Cookie({ maxAge: 1000 * TTL_SECONDS });
}

module.exports = (addresses) => {
  const store = connect(addresses);
  let sessions = new SessionStore({ store });

  const put = (id, value) => sessions.set(id, { cookie: newCookie(), text: value.toString() });
  const get = async (id) => Buffer.from((await sessions.get(id)).text);

  return {
    use_prefix: (prefix) => void (sessions = new SessionStore({ store, prefix })),
    put,
    get,
    delete: (id) => sessions.destroy(id),
    clear: () => sessions.clear(),
    put_many: (entries) => Promise.all(Object.entries(entries).map((entry) => put(...entry))),

    async get_many(ids) {
      const found = await Promise.all(ids.map((id) => sessions.get(id)));
      const pairs = ids.flatMap((id, n) => (found[n] ? [[id, Buffer.from(found[n].text)]] : []));
      return Object.fromEntries(pairs);
    },

    /** What express-session does for each request that leaves its session unchanged. */
    async get_and_touch(id) {
      const session = await sessions.get(id);
      await sessions.touch(id, { ...session, cookie: newCookie() });
      return Buffer.from(session.text);
    },
  };
};
