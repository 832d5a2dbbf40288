/**
 * Ties what Swagger UI shows to its access token. When the token changes or is refused, the
 * responses go, and so do the curl commands that contain it.
 */

const CANCELED = "The access token changed before the response arrived. If this was a write, it may have been applied.";

/** The plugin. It must precede `exactResponses` in the list of plugins, to receive its `userFetch`. @param {any} system */
export function tokenOwner(system) {
  const el = system.React.createElement;
  /** The requests of the current token that await their responses. @type {Set<AbortController>} */
  const pending = new Set();

  function forgetResponses() {
    const { specActions, specSelectors } = system.getSystem();
    for (const request of pending) request.abort(new Error(CANCELED));

    for (const [path, methods] of specSelectors.mutatedRequests()) {
      for (const method of methods.keys()) {
        specActions.clearResponse(path, method);
        specActions.clearRequest(path, method);
        // Swagger UI cannot clear this copy, and needs it to show a canceled request.
        specActions.setMutatedRequest(path, method, {});
      }
    }
  }

  /** @param {typeof fetch} send @param {string} url @param {RequestInit} request */
  async function fetchWithToken(send, url, request) {
    const controller = new AbortController();
    pending.add(controller);
    const response = await send(url, { ...request, signal: controller.signal }).finally(() => pending.delete(controller));

    const isRefused = response.status === 401 && "Authorization" in request.headers;
    if (isRefused) system.getSystem().authActions.logout(["bearer"]);
    return response;
  }

  const changeToken = original => payload => {
    forgetResponses();
    return original(payload);
  };
  const executeRequest = original => request =>
    original({ ...request, userFetch: (url, options) => fetchWithToken(request.userFetch, url, options) });

  const help = () => el("p", { className: "token-help" },
    "Press ", el("strong", null, "Authorize"), " and enter an access token. For ", el("code", null, "a3 dev --secure"),
    ", it is in the file ", el("code", null, "admin.token"), ", whose path that command prints.");
  const wrapComponents = {
    authorizeBtn: Original => props => el(system.React.Fragment, null, !props.isAuthorized && help(), el(Original, props)),
    // The button is usually out of sight by now.
    liveResponse: Original => props => el("div", null, props.response.get("status") === 401 && help(), el(Original, props)),
  };

  const statePlugins = { auth: { wrapActions: { authorize: changeToken, logout: changeToken } }, spec: { wrapActions: { executeRequest } } };
  return { wrapComponents, statePlugins };
}
