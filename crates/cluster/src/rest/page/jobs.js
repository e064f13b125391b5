// The Jobs view. The JobManager searches and sorts, so the view stays fast with thousands of jobs.

import { request, extension } from "./api.js";
import { bar, button, el, figures, link, state } from "./dom.js";
import { headlineOf } from "./firing.js";
import { ago, duration, lag as lagOf, shortTime, number } from "./format.js";
import { shortName, withShortTables } from "./names.js";
import { alertCauses } from "./status.js";
import { spark } from "./spark.js";
import { healthBanner } from "./health.js";

const PAGE_SIZE = 100;
const MAX_LIMIT = 1000;

/** The current search, filter and sort order. */
const filter = { search: "", show: "all", sort: "attention", reverse: false, limit: PAGE_SIZE };

const COLUMNS = [
  ["Job", "name"],
  ["State", "state"],
  ["Rows/s", "rows"],
  ["Busiest task", "busy"],
  ["Lag", "lag"],
];

const severityClass = ({ severity }) => (severity === "error" ? "bad" : "warn");

const hasEnded = (job) => job.ended_ms > 0;

const busiest = ({ busiest_task: task }) =>
  task && [
    bar(task.busy_percent),
    el("span", { class: "percent" }, `${Math.round(task.busy_percent)} %`),
    el("small", { title: task.name }, shortName(task.name)),
  ];

/** The subtitle of a healthy job. */
const subtitle = (job) =>
  [
    !hasEnded(job) && job.started_ms > 0 && `since ${shortTime(job.started_ms)}`,
    job.parallelism > 1 && `parallelism ${job.parallelism}`,
    job.restarts > 0 && `${number(job.restarts)} ${job.restarts === 1 ? "restart" : "restarts"}`,
  ]
    .filter(Boolean)
    .join(" · ");

const row = (job) =>
  el(
    "tr",
    { "data-key": job.jobid },
    el(
      "td",
      {},
      el("div", {}, link("jobs/" + job.jobid, withShortTables(job.name))),
      job.attention
        ? el("small", { class: severityClass(job.attention), title: job.attention.text }, headlineOf(job.attention.text))
        : el("small", {}, subtitle(job)),
    ),
    el("td", { "data-name": "State" }, state(job.state, !hasEnded(job) && job.attention ? severityClass(job.attention) : job.state)),
    hasEnded(job)
      ? el(
          "td",
          { colspan: 3, class: "dim", "data-name": "Ended" },
          `ended ${ago(job.ended_ms)}`,
          job.started_ms > 0 && `, ran for ${duration(Math.max(0, job.ended_ms - job.started_ms))}`,
        )
      : [
          el(
            "td",
            { "data-name": "Rows/s", class: "rate", "data-none": job.rows_per_s === null },
            spark(job.rows_per_s_before),
            el("span", {}, job.rows_per_s === null ? "–" : number(job.rows_per_s)),
          ),
          el("td", { "data-name": "Busiest task", class: "busiest", "data-none": job.busiest_task === null }, busiest(job) ?? "–"),
          el("td", { "data-name": "Lag", class: "number", "data-none": job.lag_ms === null }, job.lag_ms === null ? "–" : lagOf(job.lag_ms)),
        ],
  );

const headers = (refresh) =>
  COLUMNS.map(([name, sort]) => {
    const isSorted = filter.sort === sort;
    const click = () => {
      Object.assign(filter, isSorted ? { reverse: !filter.reverse } : { sort, reverse: false });
      refresh();
    };
    const isAscending = (sort === "name" || sort === "state") !== filter.reverse;
    return el(
      "th",
      { scope: "col", class: sort === "lag" && "number", "aria-sort": isSorted && (isAscending ? "ascending" : "descending") },
      button([name, isSorted && (isAscending ? " ↑" : " ↓")], click, { class: "sort", title: `Sort by ${name}` }),
    );
  });

let searchTimer = 0;

const toolbar = (summary, matching, refresh) => {
  const chip = (show, name, count) => {
    const click = () => {
      Object.assign(filter, { show, limit: PAGE_SIZE });
      refresh();
    };
    return button([name, " ", el("span", { class: "dim" }, number(count))], click, { "aria-pressed": String(filter.show === show) });
  };
  const input = (event) => {
    Object.assign(filter, { search: event.currentTarget.value, limit: PAGE_SIZE });
    clearTimeout(searchTimer);
    searchTimer = setTimeout(refresh, 120);
  };
  const byAttention = () => {
    Object.assign(filter, { sort: "attention", reverse: false });
    refresh();
  };
  return el(
    "div",
    { class: "tools" },
    el("input", { type: "search", "aria-label": "Search jobs", placeholder: "Search by name or id   /", value: filter.search, input }),
    chip("all", "All", summary.total),
    chip("attention", "Need attention", summary.attention),
    chip("running", "Running", summary.running),
    chip("ended", "Ended", summary.ended),
    chip("queries", "Queries", summary.queries),
    (summary.plain_tables > 0 || filter.show === "plain-tables") && chip("plain-tables", "Plain tables", summary.plain_tables),
    el(
      "span",
      { class: "dim last", role: "status" },
      filter.search && `${number(matching)} found. `,
      filter.sort === "attention" ? "Sorted by severity" : button("Sort by severity", byAttention, { class: "plain" }),
    ),
  );
};

const emptyMessage = (summary) => {
  if (filter.search) return "No matching jobs.";
  if (filter.show === "queries") return ["No interactive queries. ", link("sql", "Open the SQL editor"), "."];
  return summary.total === 0 ? ["No jobs yet. ", link("sql", "Open the SQL editor"), "."] : "No matching jobs.";
};

const STATES = { RESTARTING: "restarting", FAILING: "failing", CANCELLING: "cancelling", CREATED: "waiting", FAILED: "failed" };

export const jobs = async (_, refresh) => {
  const { search, show, sort, reverse, limit } = filter;
  const [overview, cluster, alerts] = await Promise.all([
    request(extension("overview?" + new URLSearchParams({ search, show, sort, reverse, limit }))),
    request("overview"),
    alertCauses(),
  ]);
  const { summary, matching } = overview;
  const states = Object.entries(STATES).flatMap(([state, name]) => (summary.states[state] ? [`${number(summary.states[state])} ${name}`] : []));
  const lag = summary.largest_lag;
  const more = () => {
    filter.limit = Math.min(MAX_LIMIT, filter.limit + PAGE_SIZE * 2);
    refresh();
  };
  return [
    el("h1", { class: "hidden" }, "Jobs"),
    healthBanner(alerts, summary, cluster),
    figures([
      [number(summary.states.RUNNING ?? 0), "", ["jobs running", ...states].join(" · ")],
      [number(summary.rows_per_s), "rows/s", "total throughput"],
      [
        number(cluster["slots-available"]),
        `of ${number(cluster["slots-total"])}`,
        ["slots free · ", link("cluster", `${number(cluster.taskmanagers)} TaskManager${cluster.taskmanagers === 1 ? "" : "s"}`)],
      ],
      [lag ? lagOf(lag.lag_ms) : "–", "", lag ? ["largest lag: ", link("jobs/" + lag.jobid, withShortTables(lag.name))] : "event-time lag"],
    ]),
    toolbar(summary, matching, refresh),
    overview.jobs.length > 0
      ? el(
          "div",
          { class: "scroll cards jobs", tabindex: 0 },
          el("table", {}, el("thead", {}, el("tr", {}, headers(refresh))), el("tbody", {}, overview.jobs.map(row))),
        )
      : el("p", { class: "dim" }, emptyMessage(summary)),
    el(
      "p",
      {},
      matching > overview.jobs.length && [
        `${number(overview.jobs.length)} of ${number(matching)} `,
        limit < MAX_LIMIT ? button("Show more", more) : "shown. Search to find the others.",
      ],
    ),
  ];
};
