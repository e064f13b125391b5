// When each subtask of a job was in which state.

import { el, state } from "./dom.js";
import { duration, time } from "./format.js";
import { operatorsOf } from "./names.js";

const ENDS = ["FINISHED", "CANCELED", "FAILED"];

/** The states of a subtask in which time has passed: `{ state, from, until }`. One that has not ended is in its last until `now`. */
export const spansOf = ({ states }, now) =>
  states
    .map(({ state, since_ms: from }, at) => ({ state, from, until: Math.max(from, states[at + 1]?.since_ms ?? now) }))
    .filter(({ state }) => !ENDS.includes(state));

const lasted = ({ state, from, until }) => `${state.toLowerCase()} ${duration(until - from)}`;

const row = (subtask, spans, share) =>
  el(
    "li",
    {},
    el("span", { class: "dim" }, subtask.subtask),
    el(
      "span",
      { class: "track", "aria-hidden": true },
      // The short ones come first, and lie above the others.
      spans.toReversed().map((span) =>
        el("i", {
          class: span.state,
          style: `left:${share(span.from)}%;width:${share(span.until) - share(span.from)}%`,
          title: `${lasted(span)}, from ${time(span.from)}`,
        }),
      ),
    ),
    state(subtask.state),
    el(
      "small",
      {},
      [...spans.map(lasted), subtask.attempt > 0 && `attempt ${subtask.attempt}`]
        .filter(Boolean)
        .map((text, at) => [at > 0 && " · ", el("span", { class: "share" }, text)]),
    ),
  );

export const timelineTab = (job) => {
  const now = job.ended_ms || Date.now();
  const spans = job.vertices.map((vertex) => vertex.subtasks.map((subtask) => spansOf(subtask, now)));
  const all = spans.flat(2);
  if (all.length === 0) return [el("p", { class: "dim" }, "None of its tasks was begun under this leader.")];
  const [first, last] = all.reduce(([first, last], { from, until }) => [Math.min(first, from), Math.max(last, until)], [Infinity, 0]);
  const share = (at) => Math.round((10_000 * (at - first)) / Math.max(1, last - first)) / 100;
  const task = (vertex, v) =>
    el(
      "section",
      { "aria-label": vertex.title },
      el("h3", {}, operatorsOf(vertex.title).join(" → ")),
      el(
        "ol",
        { class: "plain" },
        vertex.subtasks.map((subtask, s) => row(subtask, spans[v][s], share)),
      ),
    );
  return [
    el(
      "div",
      { class: "timeline" },
      el("div", { class: "axis" }, el("span", {}, time(first)), el("span", {}, `${duration(last - first)} later`)),
      job.vertices.map(task),
    ),
    el("p", { class: "dim" }, "The latest attempt of each subtask, as far as this leader has seen it. What came before is in Events."),
  ];
};
