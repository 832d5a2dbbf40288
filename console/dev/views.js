/**
 * Adds the views of an `a3 dev` cluster to the page. Other nodes do not serve this directory.
 */
import { el, empty } from "../dom.js";
import { isAdmin } from "../session.js";
import * as control from "./control.js";
import { createBar } from "./faults.js";
import { arrive } from "./handover.js";
import * as learn from "./learn.js";
import * as network from "./network.js";
import * as timeline from "./timeline.js";
import * as words from "./words.js";

/** Stands in for each of these views, because all requests to `a3 dev` need the admin permission. */
const denied = {
  isDenied: true,
  build: root => root.append(empty("This view requires the admin permission", "Sign out, and enter the token in the file admin.token.")),
  update() {},
};

/**
 * Returns what to do when the page has lost its node.
 * @param {import("../types").Snapshot} snapshot @param {(views: object) => void} mount
 */
export async function install(snapshot, mount) {
  control.receive(snapshot);
  await new Promise(onload => document.head.append(el("link", { rel: "stylesheet", href: "console/dev/style.css", onload })));
  for (const title of ["Network", "Learn", "Timeline"]) {
    const name = title.toLowerCase();
    document.querySelector(".tabs").prepend(el("button", { role: "tab", id: `tab-${name}`, "aria-controls": `view-${name}` }, title));
    document.querySelector("main").append(el("section", { role: "tabpanel", id: `view-${name}`, "aria-labelledby": `tab-${name}`, hidden: true }));
  }
  document.querySelector("main").append(control.toast, words.tip);
  document.body.append(createBar());
  addEventListener("click", control.followLink);
  if (isAdmin()) words.load();
  mount(isAdmin() ? { timeline, learn, network } : { timeline: denied, learn: denied, network: denied });
  control.warn(arrive(control.now.own));
  return control.onLost;
}
