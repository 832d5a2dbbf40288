// One worker of the shop. To run several, give each a PORT of its own.

import { connect } from "a3-store";
import { createShop } from "./shop.js";

const store = connect(),
  port = Number(process.env.PORT ?? 8000);
const server = (await createShop(store)).listen(port, "127.0.0.1", (error) => {
  if (error) throw error;
  console.log(`The shop is at http://127.0.0.1:${port}`);
});

for (const signal of ["SIGINT", "SIGTERM"]) {
  process.once(signal, () => {
    // The client stops the mirror and resigns, so another worker leads at once.
    server.close(() => store.close().then(() => process.exit()));
    // An order that is cut off here loses nothing: its customer repeats it.
    setTimeout(() => server.closeAllConnections(), 500);
  });
}
