/**
 * Starts Swagger UI, and adapts it to a visitor who wants to store a first value.
 *
 * All addresses are relative, so the page also works below the path of a proxy.
 */
/* global SwaggerUIBundle */

const ROOT = new URL("..", location.href).href;
/** These operations come first, in this order. The others keep theirs. */
const FIRST = ["putValue", "getValue", "deleteValue", "listKeys", "headValue", "touchValue", "batch"];
/** These operations change the topology, so one click must not execute them. */
const GUARDED = ["leaveCluster", "changeMember", "changeReplicationFactor", "abortChange", "recoverCluster"];
/** Maximum size of a binary value that is shown as text, if it is one. */
const TEXT_BYTES_MAX = 65_536;

/** @param {string} path */
const json = async path => (await fetch(ROOT + path, { headers: { Accept: "application/json" } })).json();

/** Prepares the description for the forms. @param {any} api @param {boolean} isSecured */
function adapted(api, isSecured) {
  api.servers = [{ url: ROOT }];
  if (!isSecured) {
    delete api.security;
    delete api.components.securitySchemes;
    api.tags = api.tags.filter(tag => tag.name !== "tokens");
    for (const path of Object.keys(api.paths).filter(path => path.startsWith("/tokens"))) delete api.paths[path];
  }
  for (const { requestBody, responses } of Object.values(api.paths).flatMap(Object.values)) {
    // Swagger UI waits for the end of a response, so it asks for a document where it has the choice.
    if (responses[200]?.content?.["application/json"]) delete responses[200].content["text/event-stream"];
    if (!requestBody) continue;
    const [first] = Object.values(requestBody.content);
    const { format, example } = api.components.schemas[first.schema.$ref?.split("/").pop()] ?? {};
    // For bytes Swagger UI offers only a file, and sends nothing if none is chosen.
    if (format === "binary") requestBody.content = { "text/plain": { schema: { type: "string", example } }, ...requestBody.content };
  }
  asCounter(api.paths["/kv/{key}"].patch);
  return api;
}

/** Fills the form of PATCH with an addition. A merge patch is the second type of its body. @param {any} patch */
function asCounter({ parameters, requestBody }) {
  for (const [name, example] of [["key", "visits"], ["add", 1]]) parameters.find(one => one.name === name).example = example;
  requestBody.content["application/merge-patch+json"].example = { dark: true };
  requestBody.content = { "text/plain": { example: "" }, ...requestBody.content };
}

/** @param {any} a @param {any} b */
function byImportance(a, b) {
  const rank = entry => FIRST.indexOf(entry.getIn(["operation", "operationId"])) + 1 || FIRST.length + 1;
  return rank(a) - rank(b);
}

/** Returns the text in a binary value, or null. @param {Blob} blob @returns {Promise<string | null>} */
async function textOf(blob) {
  const text = blob.size <= TEXT_BYTES_MAX ? await blob.text() : null;
  return text && !/[^\P{Cc}\s]|\uFFFD/u.test(text) ? text : null;
}

/** The plugin that changes parts of an operation. @param {any} system */
function forVisitors({ React }) {
  const el = React.createElement;
  const wrapComponents = {
    // style.css folds what this box does not ask for.
    parameters: Original => props => el(React.Fragment, null, el(Original, props),
      el("label", { className: "more" }, el("input", { type: "checkbox" }), " Show all parameters and responses")),
    execute: Original => props => {
      const id = props.operation.get("operationId");
      if (id === "watchKeys") {
        return el("p", { className: "note" }, "This stream never ends, so Swagger UI cannot show it. Run ",
          el("code", null, `curl -N ${ROOT}watch`), " and store a value.");
      }
      const warning = el("p", { className: "note guard" }, "This changes the topology of the cluster. To go on, tick the box above.");
      return el(React.Fragment, null, GUARDED.includes(id) && warning, el(Original, props));
    },
    // Swagger UI takes lines of JSON for one document, and offers what `curl -d` stored only as a file.
    responseBody: Original => props => {
      const { content, contentType } = props;
      const [text, setText] = React.useState(null);
      React.useEffect(() => {
        setText(null);
        if (content instanceof Blob && contentType === "application/octet-stream") textOf(content).then(setText);
      }, [content, contentType]);
      const isText = text !== null || /ndjson/.test(contentType);
      return el(Original, isText ? { ...props, content: text ?? content, contentType: "text/plain" } : props);
    },
  };
  return { wrapComponents };
}

const [api, index] = await Promise.all([json("openapi.json"), json("")]);
SwaggerUIBundle({
  dom_id: "#swagger-ui",
  spec: adapted(api, index.secured),
  plugins: [forVisitors],
  operationsSorter: byImportance,
  deepLinking: true,
  tryItOutEnabled: true,
  defaultModelsExpandDepth: 0,
  // The validator is a server elsewhere.
  validatorUrl: "none",
});
