// Requests to the REST API.

/** A read that takes longer is aborted, so that a hanging JobManager does not stop the page's refreshes. */
const READ_TIMEOUT_MS = 30_000;

/** A failed request. `place` is the error's position in a SQL script, if it has one. */
export class Refusal extends Error {
  constructor(status, message, place) {
    super(message);
    Object.assign(this, { status, place });
  }
}

/** The absolute URL of an API path, without the credentials that the page's own URL may contain. */
export const urlOf = (path) => location.origin + location.pathname.replace(/[^/]*$/, "") + path;

const errorMessage = (status, reasons) => {
  if (status === 401) return "You are not signed in, or your credentials are no longer valid.";
  if (status === 403) return ["Permission denied.", ...reasons].join(" ");
  return reasons.join("\n") || `The JobManager returned HTTP ${status}.`;
};

/** The error for a request that has got no complete response. */
const unreachable = (cause) => new Refusal(0, cause.name === "TimeoutError" ? "The JobManager does not respond." : "The JobManager is unreachable.");

/** Sends a request, and returns the bytes of its response. A `body` that is a string is JSON already. */
export const requestBytes = async (path, method = "GET", body = undefined) => {
  const options = {
    method,
    // With x-requested-with, invalid credentials fail the request instead of opening the browser's password dialog.
    headers: { "x-requested-with": "XMLHttpRequest", ...(body !== undefined && { "content-type": "application/json" }) },
    body: typeof body === "object" ? JSON.stringify(body) : body,
    signal: method === "GET" ? AbortSignal.timeout(READ_TIMEOUT_MS) : null,
  };
  let response;
  let bytes;
  try {
    response = await fetch(urlOf(path), options);
    bytes = await response.arrayBuffer();
  } catch (error) {
    throw unreachable(error);
  }
  if (response.ok) return bytes;

  const { errors = [], place } = parseJson(bytes);
  throw new Refusal(response.status, errorMessage(response.status, errors), place);
};

/** Some responses are empty, and a proxy's error page is not JSON. */
const parseJson = (bytes) => {
  try {
    return JSON.parse(new TextDecoder().decode(bytes));
  } catch {
    return {};
  }
};

/** Sends a request, and returns its JSON response. */
export const request = async (path, method, body) => parseJson(await requestBytes(path, method, body));

export const post = (path, body) => request(path, "POST", body);

export const sleep = (ms) => new Promise((resume) => setTimeout(resume, ms));

/** 32 random hexadecimal digits. A client-generated id makes a request idempotent. */
export const randomId = () => [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

/** The path of a route that Flink's REST API lacks. */
export const extension = (path) => "v1/streamkeeper/" + path;
