/**
 * The access token of this tab. It is in no cookie, because a browser sends cookies to all ports of
 * a machine.
 */

const NAME = "a3-token";

/** The headers with the token, or none. @returns {Record<string, string>} */
export function authorization() {
  const token = sessionStorage.getItem(NAME);
  return token ? { Authorization: `Bearer ${token}` } : {};
}

/** The prefixes that the token may read, or undefined if it has no such limit. @returns {string[] | undefined} */
export function readable() {
  try {
    const text = atob(sessionStorage.getItem(NAME).split(".")[1].replaceAll("-", "+").replaceAll("_", "/"));
    const { admin, read = [], write = [] } = JSON.parse(new TextDecoder().decode(Uint8Array.from(text, byte => byte.charCodeAt(0))));
    return admin ? undefined : [...new Set([...read, ...write])].sort();
  } catch {
    return undefined;
  }
}

/** Keeps a token. A header takes no other characters. @param {string} token */
export const keep = token => sessionStorage.setItem(NAME, token.replace(/[^!-~]/g, ""));
