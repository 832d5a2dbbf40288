/**
 * Makes Swagger UI show and download the bytes that the node has sent.
 *
 * On its own, it decodes and parses whatever looks like text or JSON. That drops a byte order mark,
 * replaces invalid UTF-8 and rounds large numbers.
 */
import { indented } from "../console/value.js";

/** Maximum size of a body that is shown as text. A larger one can only be downloaded. */
const TEXT_BYTES_MAX = 1024 * 1024;
/** The file name extensions of the node's own documents. */
const EXTENSIONS = { "application/json": ".json", "application/problem+json": ".json", "application/x-ndjson": ".ndjson", "text/csv": ".csv" };

/** A response's bytes, under the name of their download. */
class Body extends File {
  /** @param {ArrayBuffer} bytes @param {Response} response @param {string} method */
  constructor(bytes, response, method) {
    const key = method === "GET" && response.ok ? keyOfValue(new URL(response.url)) : undefined;
    // With this type, a browser neither runs the file nor adds an extension to its name.
    super([bytes], key?.replaceAll("/", "_") ?? documentName(response), { type: "application/octet-stream" });

    const text = readableText(bytes);
    this.isJsonDocument = key === undefined && this.name.endsWith(".json");
    this.shownText = text && this.isJsonDocument ? indented(text) : text;
  }
}

/** Returns the key whose stored value a URL reads, if it reads one. @param {URL} url */
function keyOfValue({ pathname, searchParams }) {
  const path = pathname.slice(new URL("..", location.href).pathname.length);
  const key = path.match(/^(?:kv|tfstate)\/(.+)/)?.[1];
  return key && searchParams.get("view") !== "record" ? decodeURIComponent(key) : undefined;
}

/** @param {Response} response */
function documentName({ ok, url, headers }) {
  const suggested = headers.get("Content-Disposition")?.match(/filename="(.+)"/)?.[1];
  const extension = EXTENSIONS[headers.get("Content-Type")?.split(";")[0]] ?? "";
  return suggested ?? `${ok && new URL(url).pathname.endsWith("/export") ? "export" : "response"}${extension}`;
}

/** Returns null unless the bytes are printable UTF-8. @param {ArrayBuffer} bytes @returns {string | null} */
function readableText(bytes) {
  if (bytes.byteLength > TEXT_BYTES_MAX) return null;
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return /[^\P{Cc}\s]/u.test(text) ? null : text;
  } catch {
    return null;
  }
}

/**
 * Replaces `fetch` for Swagger UI, which gets a `Body` whether it asks for text or for a blob.
 * @param {string} url @param {RequestInit & { method: string, refusal?: string }} request
 */
async function fetchBytes(url, request) {
  if (request.refusal) throw new Error(request.refusal);

  const response = await fetch(new Request(url, { ...request, cache: "no-store" })).catch(explainFailure);
  const bytes = await response.arrayBuffer().catch(explainFailure);
  const body = new Body(bytes, response, request.method);
  response.text = response.blob = async () => body;
  return response;
}

/** Swagger UI would blame CORS for a node that has died. @param {Error} error @returns {never} */
function explainFailure(error) {
  const isNetworkError = error instanceof TypeError;
  throw isNetworkError ? new Error("No complete response arrived from the node. If this was a write, it may have been applied.") : error;
}

/** The plugin. @param {any} system */
export function exactResponses({ React }) {
  const el = React.createElement;

  /** @param {{ content: Body, contentType?: string, getComponent: Function }} props */
  function ResponseBody({ content: body, contentType, getComponent }) {
    const [url, setUrl] = React.useState();
    React.useLayoutEffect(() => {
      const created = URL.createObjectURL(body);
      setUrl(created);
      return () => URL.revokeObjectURL(created);
    }, [body]);
    if (!body.size) return null;

    const language = body.isJsonDocument ? "json" : "text";
    const text = body.shownText && el(getComponent("HighlightCode", true), { language, canCopy: true }, body.shownText);
    const image = /^image\//i.test(contentType) && el("div", null, el("img", { src: url, alt: body.name }));
    const size = `${body.size.toLocaleString("en")} ${body.size === 1 ? "byte" : "bytes"}`;
    const link = el("a", { className: "download", href: url, download: body.name }, `Download ${body.name} (${size})`);
    return el("div", null, el("h5", null, "Response body"), text || image, link);
  }

  const executeRequest = original => request => original({ ...request, userFetch: fetchBytes });
  return { components: { responseBody: ResponseBody }, statePlugins: { spec: { wrapActions: { executeRequest } } } };
}
