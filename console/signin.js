/**
 * The form that asks for an access token, and the token's name in the header.
 */
import { button, el, field, text } from "./dom.js";
import * as form from "./form.js";
import * as session from "./session.js";

const tokenName = el("span", { id: "token-name", title: "The name of your access token" });
const signedIn = el("p", { class: "signed-in", hidden: true }, tokenName, button("Sign out", signOut, { class: "link" }));
document.querySelector(".bar").append(signedIn);

function signOut() {
  if (form.unsaved().size && !confirm("Sign out, and discard what you have not stored?")) return;
  session.signOut();
}

/** Shows who is signed in. */
export function draw() {
  signedIn.hidden = !session.isSignedIn;
  text(tokenName, session.name() ?? "");
}

/** The contents of the notice on a locked page. */
export function notice() {
  const input = el("input", { id: "token", type: "password", autocomplete: "off", required: true });
  const onsubmit = event => {
    event.preventDefault();
    session.signIn(input.value);
  };
  const code = words => el("code", {}, words);
  const title = session.reason ?? "This node requires an access token.";
  const parts = [
    el("strong", {}, title),
    el("p", {}, "To create a token, run this command with CLUSTER_CA set: ", code("a3 token create console --admin --ttl 1d")),
    el("p", {}, code("a3 dev --secure"), " saves one in the file ", code("admin.token"), ", and prints its path at startup."),
    el("form", { onsubmit },
      field("Access token", input, "This tab keeps it until you sign out or close the tab."),
      el("button", { class: "primary" }, "Unlock")),
  ];
  return { key: title, parts };
}
