// Uses each part of the package that depends on the platform. Jest and Chromium run it.

const { ConditionFailed, connect } = require("a3-store");

module.exports = async function tour(addresses) {
  const store = connect(addresses, { timeout: 10, onWarning() {} });
  try {
    await store.putJson("tour/../é", { a: [1] }, { ttl: 60 });
    await store.putMany(new Map([["tour/bytes", new Uint8Array([255, 0])]]));
    const map = await store.mirror("tour/"), entry = await store.get("tour/../é");
    await store.lock("lock", () => store.add("tour/sum", 2));
    for (let n = 0; n < 200 && !map.has("tour/sum"); n++) await new Promise(resolve => setTimeout(resolve, 50));
    const facts = {
      json: entry.json().a[0] === 1 && entry.expiresAt > Date.now(),
      bytes: map.get("tour/bytes").value.join() === "255,0",
      mirror: map.get("tour/sum").text() === "2",
      exists: await store.exists("tour/sum") && !await store.exists("tour/none"),
      condition: await store.put("tour/sum", "", { ifAbsent: true }).catch(error => error) instanceof ConditionFailed,
    };
    if (!Object.values(facts).every(Boolean)) throw new Error(JSON.stringify(facts));
  } finally {
    await store.close();
  }
};
