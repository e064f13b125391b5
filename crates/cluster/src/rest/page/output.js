// Displays the events of a running script: its progress, messages and results.

import { banner, el, link, patch, withCode } from "./dom.js";
import { results, resultTable } from "./results.js";
import { Rows } from "./rows.js";

/** An updating query is cancelled once it has more rows than this. */
const MAX_BUFFERED_ROWS = 20_000;
/** The minimum time between two renders of a query's rows. */
const RENDER_INTERVAL_MS = 250;

const textColumn = (name) => ({ name, type: "STRING" });

/** Runs `script`, and appends its output to `output`. `progress` shows the current statement. */
export const showScript = async (script, { output, progress, useDatabase, jobSubmitted }) => {
  /** The query whose rows are arriving, or null. */
  let query = null;
  let problems = null;
  let statement = null;
  let hasResult = false;

  const append = (...elements) => {
    hasResult = true;
    output.append(...elements);
  };
  const showProgress = (...parts) => patch(progress, [el("span", {}, ...parts)]);
  const startProblems = () => output.append((problems = el("div", { role: "status" })));
  const showQuery = (status) => query?.show(query.rows.first(Infinity), status);
  const endQuery = (status) => {
    showQuery(status);
    query = null;
    script.isQuerying = false;
  };

  const handlers = {
    statement: (event) => (statement = { ...event, startedAt: performance.now() }),
    waiting: ({ jobid }) => {
      statement = { ...statement, jobid, startedAt: performance.now() };
      startProblems();
    },
    note: ({ text }) => output.append(el("p", { class: "warn" }, withCode(text))),
    message: ({ text }) => append(el("p", {}, text)),
    "catalog-changed": () => output.lastElementChild?.matches(".updated") || append(el("p", { class: "updated" }, "The catalog was updated.")),
    text: ({ text }) => append(el("pre", {}, text)),
    table: ({ columns, rows }) => append(resultTable(columns.map(textColumn), rows)),
    job: ({ jobid, name }) => {
      append(el("p", {}, "Submitted: ", link("jobs/" + jobid, name)));
      jobSubmitted();
    },
    database: ({ name }) => useDatabase(name),
    problems: ({ texts }) =>
      patch(
        problems,
        texts.map((text) => banner("warn", withCode(text))),
      ),
    query: (event) => {
      query = { ...results(event), rows: new Rows(), shownAt: -Infinity };
      script.isQuerying = true;
      startProblems();
      append(query.element);
    },
    rows: ({ rows }) => {
      query?.rows.apply(rows);
      if (!query || query.rows.length <= MAX_BUFFERED_ROWS) return;
      endQuery(`stopped at the limit of ${MAX_BUFFERED_ROWS} rows`);
      script.cancel();
    },
    "query-end": ({ truncated_at: limit }) => endQuery(limit ? `stopped at the limit of ${limit} rows` : "complete"),
    disconnected: ({ text }) => {
      showProgress(`${text} Retrying…`);
      showQuery("disconnected, so the rows may be out of date");
    },
    polled: () => {
      const now = performance.now();
      if (statement) {
        const { number, count, line, jobid, startedAt } = statement;
        const job = jobid && [" · ", link("jobs/" + jobid, "waiting for its job")];
        showProgress(`Statement ${number} of ${count}, line ${line}`, job, ` · ${Math.floor((now - startedAt) / 1000)} s`);
      }
      if (!query || now - query.shownAt < RENDER_INTERVAL_MS) return;
      showQuery("running");
      query.shownAt = performance.now();
    },
  };

  try {
    await script.run((event) => handlers[event.what]?.(event));
    if (!hasResult) output.append(el("p", {}, "Done."));
  } catch (error) {
    endQuery(script.isCancelled ? "stopped" : "failed");
    if (!script.isCancelled) throw error;
    output.append(el("p", { class: "dim" }, error.message));
  } finally {
    progress.replaceChildren();
  }
};
