// Submits a script to the JobManager, which runs it, and receives its events.

import { Refusal, extension, request, sleep, urlOf } from "./api.js";

/** How long a request is repeated while the JobManager is unavailable. It cancels an abandoned script after as long. */
const RETRY_TIMEOUT_MS = 600_000;
const RETRY_DELAY_MS = 500;

export class Script {
  /** `options` are the fields of `POST /v1/streamkeeper/scripts`. */
  constructor(options) {
    Object.assign(this, { options, path: null, isCancelled: false, show: () => {} });
  }

  /** Sends a request until it gets a response. Repeating a script's request never executes a statement twice. */
  async #send(path, method, body) {
    const deadline = performance.now() + RETRY_TIMEOUT_MS;
    for (;;) {
      try {
        return await request(path, method, body);
      } catch (error) {
        // Nothing runs before the script has an id, so the user may give up until then.
        const isAbandoned = this.isCancelled && !this.path;
        if (![0, 503].includes(error.status) || isAbandoned || performance.now() > deadline) throw error;
        this.show({ what: "disconnected", text: error.message });
        await sleep(RETRY_DELAY_MS);
      }
    }
  }

  /** Passes each event to `show`, and a `polled` event after each response. Throws the error that ends the script. */
  async run(show) {
    this.show = show;
    const { scriptid } = await this.#send(extension("scripts"), "POST", this.options);
    this.path = extension("scripts/" + scriptid);
    await this.#send(this.path, this.isCancelled ? "DELETE" : "PUT");

    for (let from = 0; ; ) {
      const { events, next, ended } = await this.#send(`${this.path}?from=${from}`);
      from = next;
      // Acknowledge the last events, so that the JobManager frees them. It does so later if this fails.
      if (ended && events.length > 0) request(`${this.path}?from=${from}`).catch(() => {});
      for (const event of events) {
        if (event.what === "error") {
          const [line, column, end_line, end_column] = event.place ?? [];
          throw new Refusal(400, event.message, event.place && { line, column, end_line, end_column });
        }
        show(event);
      }
      show({ what: "polled" });
      if (ended) return;
    }
  }

  /** Cancels the current statement, and skips the following ones. */
  cancel() {
    this.isCancelled = true;
    // `run` reports a JobManager that does not respond.
    if (this.path) this.#send(this.path, "DELETE").catch(() => {});
  }

  /** Like `cancel`, while the page unloads. */
  leave() {
    if (this.path) fetch(urlOf(this.path), { method: "DELETE", keepalive: true }).catch(() => {});
  }
}
