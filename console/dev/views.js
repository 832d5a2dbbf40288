/**
 * Adds the views of an `a3 dev` cluster to the page. Other nodes do not serve this directory.
 */
import { el } from "../dom.js";
import * as control from "./control.js";
import { arrive } from "./handover.js";
import * as learn from "./learn.js";
import * as network from "./network.js";
import * as timeline from "./timeline.js";
import * as words from "./words.js";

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
  addEventListener("click", control.followLink);
  words.load();
  mount({ timeline, learn, network });
  control.warn(arrive(control.now.own));
  return control.onLost;
}
