// Runs a SELECT as a job, and polls its results.

import { request, urlOf, randomId, extension, sleep, post } from "./api.js";
import { Rows } from "./rows.js";

/** The row limits of an append-only query, and of an updating one. */
export const [MAX_SHOWN_ROWS, MAX_BUFFERED_ROWS] = [1000, 20_000];

const POLL_INTERVAL_MS = [20, 400];
/** The minimum time between two renders. */
const RENDER_INTERVAL_MS = 250;
const WARNING_INTERVAL_MS = 2000;

/**
 * Runs a planned query until it ends, reaches a row limit or is stopped. `run` returns the final status, and
 * passes intermediate ones to `show`.
 */
export class Query {
  constructor(step) {
    Object.assign(this, { step, rows: new Rows(), id: randomId(), isStopped: false });
    /** Why the query cannot start. */
    this.problems = [];
    /** The warnings of the query's tasks. */
    this.warnings = [];
    this.warningsLoadedAt = performance.now();
  }

  async loadWarnings() {
    this.warningsLoadedAt = performance.now();
    // Ignore a failure: if the JobManager is unreachable, the next request for rows reports it.
    const job = await request(extension("jobs/" + this.id)).catch(() => null);
    if (job) this.warnings = job.notices.map(({ text }) => text);
  }

  stop() {
    this.isStopped = true;
  }

  /** Cancels the job immediately, even while the page unloads. */
  leave() {
    this.isStopped = true;
    if (this.isRunning) fetch(urlOf(`jobs/${this.id}?mode=cancel`), { method: "PATCH", keepalive: true }).catch(() => {});
  }

  async run(show) {
    await post(extension("jobs"), { id: this.id, spec: this.step.spec });
    this.isRunning = true;
    try {
      return await this.fetch(show);
    } finally {
      // A query that has returned all its rows finishes by itself.
      const { status } = this.hasEnded ? { status: "FINISHED" } : await request(`jobs/${this.id}/status`).catch(() => ({ status: "FINISHED" }));
      if (!["FINISHED", "FAILED", "CANCELED", "CANCELLING"].includes(status)) await request(`jobs/${this.id}?mode=cancel`, "PATCH").catch(() => {});
      this.isRunning = false;
      this.problems = [];
    }
  }

  async fetch(show) {
    let [next, attempt, wait, shown] = [0, "", POLL_INTERVAL_MS[0], 0];
    const position = () => extension(`jobs/${this.id}/results?form=text&from=${next}${attempt}`);
    for (;;) {
      if (this.isStopped) return "stopped";
      const response = await request(position());
      this.rows.apply(response.rows);
      this.problems = response.problems.map((problem) => "The query cannot start yet: " + problem);
      if (response.ended || performance.now() - this.warningsLoadedAt > WARNING_INTERVAL_MS) await this.loadWarnings();
      next = response.next;
      if (response.attempt !== null) attempt = "&attempt=" + response.attempt;
      if (response.ended) {
        this.hasEnded = true;
        // Acknowledge the last rows, so that the job can finish.
        await request(position()).catch(() => {});
        return "complete";
      }
      if (response.state === "FAILED") throw new Error(response.error ?? "The query failed.");
      if (["CANCELED", "FINISHED"].includes(response.state)) return "incomplete, the job ended early";
      if (this.step.limit !== null && this.rows.length >= this.step.limit && !this.step.changes) return "complete";
      if (!this.step.changes && this.rows.length >= MAX_SHOWN_ROWS) return `stopped at the limit of ${MAX_SHOWN_ROWS} rows`;
      if (this.rows.length > MAX_BUFFERED_ROWS) return `stopped at the limit of ${MAX_BUFFERED_ROWS} rows`;
      if (performance.now() - shown > RENDER_INTERVAL_MS) {
        show(this.problems.length > 0 ? "waiting" : "running");
        shown = performance.now();
      }
      wait = response.rows.length > 0 ? POLL_INTERVAL_MS[0] : Math.min(wait * 2, POLL_INTERVAL_MS[1]);
      await sleep(wait);
    }
  }
}
