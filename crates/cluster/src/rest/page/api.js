// Requests to the REST API.

/** A failed request. `place` is the error's position in a SQL script, if it has one. */
export class Refusal extends Error {
  constructor(status, message, place) {
    super(message);
    Object.assign(this, { status, place });
  }
}

/** The absolute URL of an API path, without the credentials that the page's own URL may contain. */
export const urlOf = (path) => location.origin + location.pathname.replace(/[^/]*$/, "") + path;

export const errorMessage = (status, reasons) => {
  if (status === 401) return "Authentication is required. Reload the page to log in.";
  if (status === 403) return ["Permission denied.", ...reasons].join(" ");
  return reasons.join("\n") || `The JobManager returned HTTP ${status}.`;
};

/** Sends a request. A `body` that is a string is JSON already. */
export const request = async (path, method = "GET", body = undefined) => {
  let response;
  try {
    const headers = body === undefined ? {} : { "content-type": "application/json" };
    response = await fetch(urlOf(path), { method, headers, body: typeof body === "object" ? JSON.stringify(body) : body });
  } catch {
    throw new Refusal(0, "The JobManager is unreachable.");
  }
  const content = await response.json().catch((error) => {
    // Anything but a syntax error means that the connection broke within the body.
    if (error instanceof SyntaxError) return {};
    throw new Refusal(0, "The JobManager is unreachable.");
  });
  if (!response.ok) throw new Refusal(response.status, errorMessage(response.status, content.errors ?? []), content.place);
  return content;
};

export const post = (path, body) => request(path, "POST", body);

export const sleep = (ms) => new Promise((resume) => setTimeout(resume, ms));

/** 32 random hexadecimal digits. A client-generated id makes a request idempotent. */
export const randomId = () => [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

/** The path of a route that Flink's REST API lacks. */
export const extension = (path) => "v1/streamkeeper/" + path;
