/**
 * Makes Swagger UI send what its form shows, and print a curl command that sends the same bytes.
 */

/**
 * Leaves the slashes of a key unencoded, because Apache rejects `%2F`. They stay encoded where a
 * browser or a proxy would merge or resolve them.
 * @param {{ url: string }} request
 */
export function withPlainSlashes(request) {
  const [, start, key, query] = request.url.match(/^([^?]*\/(?:kv|tfstate)\/)([^/?]*)(\?.*)?$/) ?? [];
  if (!key) return request;

  // Browsers resolve these two even if they are encoded, so the request would go to another path.
  if (key === "." || key === "..") return { ...request, refusal: `A browser cannot put the key "${key}" in a URL. Use POST /batch.` };

  const segments = key.split("%2F");
  const mayBeNormalized = segments.slice(0, -1).includes("") || segments.includes(".") || segments.includes("..");
  return mayBeNormalized ? request : { ...request, url: start + segments.join("/") + (query ?? "") };
}

/** Quotes a word for a POSIX shell. @param {string} word */
const quoted = word => `'${word.replaceAll("'", "'\\''")}'`;

/**
 * Swagger UI's own command would read a file for a text that begins with `@`, and leave a text
 * that begins with `/`, `-` or `_` unquoted.
 * @param {{ method: string, url: string, headers: Record<string, string>, body?: string | File }} request
 */
function curlCommand({ method, url, headers, body }) {
  // With `-X HEAD`, curl would wait for a body.
  const lines = [method === "HEAD" ? "curl -I" : `curl -X ${method}`, quoted(url)];
  for (const [name, value] of Object.entries(headers)) lines.push(`-H ${quoted(`${name}: ${value}`)}`);

  if (body instanceof File) lines.push(`--data-binary ${quoted(`@./${body.name}`)}`);
  else if (body) lines.push(`--data-raw ${quoted(body)}`);
  return lines.join(" \\\n  ");
}

/**
 * The plugin. Swagger UI keeps one body per operation, whichever field is visible, so each field
 * discards a body that it does not show.
 * @param {any} system
 */
export function exactRequests(system) {
  const { React } = system;
  const el = React.createElement;

  /** @param {{ body: unknown, onChange: (file: File | null) => void }} props */
  function FileField({ body, onChange }) {
    const input = React.useRef(null);
    React.useLayoutEffect(() => {
      if (body === (input.current.files[0] ?? null)) return;
      input.current.value = "";
      onChange(null);
    }, [body]);
    return el("input", { type: "file", "aria-label": "File", ref: input, onChange: event => onChange(event.target.files[0] ?? null) });
  }

  const RequestBody = Original => props => {
    const { requestBody, requestBodyValue: body, contentType, onChange, fn } = props;
    const schema = requestBody.getIn(["content", contentType, "schema"]);
    if (fn.isFileUploadIntended(schema, contentType)) return el(FileField, { body, onChange });

    // When the text field appears, it makes the value that it is given the body.
    return el(Original, { ...props, requestBodyValue: body instanceof File ? null : body });
  };

  function Curl({ request, getComponent }) {
    const sent = request.toJS();
    if (!sent.url || sent.refusal) return null;

    const command = el(getComponent("HighlightCode", true), { className: "curl", language: "bash", canCopy: true }, curlCommand(sent));
    return el("div", null, el("h4", null, "Curl"), command);
  }

  return { components: { curl: Curl }, wrapComponents: { RequestBody } };
}
