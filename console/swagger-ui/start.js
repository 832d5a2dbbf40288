/**
 * Starts Swagger UI, and adapts it to a visitor who wants to store a first value.
 *
 * All addresses are relative, so the page also works below the path of a proxy.
 */
/* global SwaggerUIBundle */
import { exactRequests, withPlainSlashes } from "./request.js";
import { exactResponses } from "./response.js";
import { tokenOwner } from "./token.js";

const ROOT = new URL("..", location.href).href;
/** These operations come first in their groups, in this order. The others keep theirs. */
const FIRST = ["putValue", "getValue", "deleteValue", "listKeys", "headValue", "touchValue", "batch", "storeState"];
/** These operations change the topology, so one click must not execute them. */
const GUARDED = ["leaveCluster", "changeMember", "changeReplicationFactor", "abortChange", "recoverCluster"];
/** The type of a value that is typed in. Without the charset, a browser would later show `é` as `Ã©`. */
const TEXT_TYPE = "text/plain; charset=utf-8";
const KEY_HELP = "The key, exactly as it is spelled: up to 1024 bytes, which may include `/`, `%` and spaces.\n\n"
  + "For the keys `.` and `..`, and for keys that are not UTF-8, use `POST /batch`.";

/** @param {string} path */
const json = async path => (await fetch(ROOT + path, { headers: { Accept: "application/json" } })).json();

/** Prepares the description for the forms. @param {any} api @param {boolean} isSecured */
function adapted(api, isSecured) {
  api.servers = [{ url: ROOT }];
  if (isSecured) {
    // The description makes the token optional, so every padlock would look as if one had been entered.
    api.security = [{ bearer: [] }];
  } else {
    delete api.security;
    delete api.components.securitySchemes;
    api.tags = api.tags.filter(tag => tag.name !== "tokens");
    for (const path of Object.keys(api.paths).filter(path => path.startsWith("/tokens"))) delete api.paths[path];
  }
  for (const { parameters = [], requestBody, responses } of Object.values(api.paths).flatMap(Object.values)) {
    // Swagger UI would answer `ttl=60` with a regular expression, whereas the node explains the mistake.
    for (const { schema } of parameters) delete schema?.pattern;
    parameters.forEach(describeUnencoded);
    // Swagger UI waits for the end of a response, so it asks for a document where it has the choice.
    if (responses[200]?.content?.["application/json"]) delete responses[200].content["text/event-stream"];
    if (!requestBody) continue;
    const [first] = Object.values(requestBody.content);
    const { format, example } = api.components.schemas[first.schema.$ref?.split("/").pop()] ?? {};
    // For bytes Swagger UI offers only a file, and sends nothing if none is chosen.
    if (format === "binary") requestBody.content = { [TEXT_TYPE]: { schema: { type: "string", example } }, ...requestBody.content };
  }
  asCounter(api.paths["/kv/{key}"].patch);
  // These examples must not overwrite or delete the visitor's first value.
  for (const { parameters } of Object.values(api.paths["/tfstate/{key}"])) prefill(parameters, "key", "example.tfstate");
  return asOpenApi30(api);
}

/** Swagger UI percent-encodes what is typed, so the help must not ask the visitor to do it too. @param {any} parameter */
function describeUnencoded(parameter) {
  const isKeyInPath = parameter.name === "key" && parameter.in === "path";
  parameter.description = isKeyInPath ? KEY_HELP : parameter.description?.replace(/,? percent-encoded| `\+` means a space\./g, "");
}

/** Converts the description to OpenAPI 3.0, whose references Swagger UI resolves much faster. @param {any} api */
function asOpenApi30(api) {
  api.openapi = "3.0.3";
  Object.values(api.components.schemas).forEach(downgradeSchema);
  return api;
}

/** Rewrites in place what OpenAPI 3.0 spells differently from 3.1. @param {any} schema */
function downgradeSchema(schema) {
  // 3.0 has a flag instead of the type `null`.
  if (Array.isArray(schema.type) && schema.type.includes("null")) {
    schema.type = schema.type.find(type => type !== "null");
    schema.nullable = true;
  }
  if (schema.oneOf?.length === 2 && schema.oneOf[1].type === "null") {
    Object.assign(schema, schema.oneOf[0], { nullable: true });
    delete schema.oneOf;
  }

  // 3.0 ignores everything beside a reference, such as the description of a field.
  if (schema.$ref && Object.keys(schema).length > 1) {
    schema.allOf = [{ $ref: schema.$ref }];
    delete schema.$ref;
  }

  // For 3.0, Swagger UI would take the maximum as the example, such as the status 599.
  if ("minimum" in schema && "maximum" in schema) schema.example ??= schema.minimum;

  const nested = [Object.values(schema.properties ?? {}), schema.items, schema.oneOf, schema.allOf];
  nested.flat().filter(Boolean).forEach(downgradeSchema);
}

/** @param {any[]} parameters @param {string} name @param {string | number} example */
function prefill(parameters, name, example) {
  parameters.find(parameter => parameter.name === name).example = example;
}

/** Fills the form of PATCH with an addition. A merge patch is the second example of its body. @param {any} patch */
function asCounter({ parameters, requestBody }) {
  prefill(parameters, "key", "visits");
  prefill(parameters, "add", 1);

  const examples = {
    none: { summary: "No patch (for add or ttl)", value: "null" },
    merge: { summary: "A merge patch (clear add, and choose another key)", value: { dark: true } },
  };
  // Under this type, `null` cannot replace the value of a visitor who clears `add`.
  requestBody.content = { "application/json": { examples } };
  requestBody.description = "A JSON object to merge into the value, or `null` to use `add` or change only the TTL.";
}

/** @param {any} a @param {any} b */
function byImportance(a, b) {
  const rank = entry => FIRST.indexOf(entry.getIn(["operation", "operationId"])) + 1 || FIRST.length + 1;
  return rank(a) - rank(b);
}

/** The plugin that changes parts of an operation. @param {any} system */
function forVisitors({ React }) {
  const el = React.createElement;
  const Folding = React.createContext(null);
  const wrapComponents = {
    operation: Original => props => {
      const [showsAll, setShowsAll] = React.useState(false);
      const isOpen = props.operation.get("isShown");
      // A guarded operation needs the tick each time that it is opened.
      React.useEffect(() => setShowsAll(false), [isOpen]);
      return el(Folding.Provider, { value: { showsAll, setShowsAll } }, el(Original, props));
    },
    // style.css hides the rarely used parameters unless this box is checked.
    parameters: Original => props => {
      const { showsAll, setShowsAll } = React.useContext(Folding);
      const box = el("input", { type: "checkbox", checked: showsAll, onChange: event => setShowsAll(event.target.checked) });
      return el(React.Fragment, null, el(Original, props), el("label", { className: "more" }, box, " Show all parameters and responses"));
    },
    // Rendering folded responses would delay the form, so only the one that sets `Accept` is always there.
    response: Original => props => {
      const { showsAll } = React.useContext(Folding);
      return showsAll || props.controlsAcceptHeader ? el(Original, props) : null;
    },
    execute: Original => props => {
      const id = props.operation.get("operationId");
      if (id === "watchKeys") {
        return el("p", { className: "note" }, "This stream never ends, so Swagger UI cannot show it. Run ",
          el("code", null, `curl -N ${ROOT}watch`), " and store a value.");
      }
      const warning = el("p", { className: "note guard" }, "This changes the topology of the cluster. To go on, tick the box above.");
      return el(React.Fragment, null, GUARDED.includes(id) && warning, el(Original, props));
    },
  };
  return { wrapComponents };
}

const [api, index] = await Promise.all([json("openapi.json"), json("")]);
SwaggerUIBundle({
  dom_id: "#swagger-ui",
  spec: adapted(api, index.secured),
  plugins: [forVisitors, exactRequests, tokenOwner, exactResponses],
  operationsSorter: byImportance,
  requestInterceptor: withPlainSlashes,
  deepLinking: true,
  tryItOutEnabled: true,
  defaultModelExpandDepth: 2,
  defaultModelsExpandDepth: 0,
  // The validator is a server elsewhere.
  validatorUrl: "none",
});
