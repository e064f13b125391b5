// Firing alerts, grouped by root cause, and the actions on them: acknowledge, silence and resolve.

import { extension, post } from "./api.js";
import { confirm, notifySuccess } from "./dialog.js";
import { button, el, field, link, withCode } from "./dom.js";
import { shortTime } from "./format.js";
import { splitAlert, withJobId, withShortTables } from "./names.js";
import { remedyControls } from "./remedies.js";

const isJob = (subject) => /^[0-9a-f]{32}$/.test(subject);

/** The firing alerts that no other firing alert explains. An alert whose cause has ended counts as a root cause. */
export const causesOf = (alerts) => alerts.firing.filter(({ follows }) => !follows || follows.ended_ms);

/** Whether an alert is acknowledged or silenced. */
export const isMuted = (alert) => Boolean(alert.acknowledged) || alert.silent_until_ms > Date.now();

export const headlineOf = (text) => withShortTables(splitAlert(text).headline);

/** An alert's text without the job's name, for that job's own page. */
export const withoutJobName = (text) => {
  const [, colon, rest] = /^job .*? \([0-9a-f]{8}\)(:?) *(.*)$/s.exec(text) ?? [];
  if (rest === undefined) return text;
  return colon ? rest.charAt(0).toUpperCase() + rest.slice(1) : "This job " + rest;
};

const postAction = async (what, alert, body) => {
  await post(extension("alerts/" + what), { rule: alert.rule, subject: alert.subject, ...body });
};

const acknowledge = async (alert, refresh) => {
  const perform = async ({ comment }) => {
    await postAction("acknowledge", alert, { comment });
    notifySuccess("The alert is acknowledged.");
  };
  const message = [el("p", {}, headlineOf(alert.text)), "Reminders stop. Receivers are still notified when the alert resolves."];
  const comment = field("Comment", el("input", { name: "comment", placeholder: "optional" }));
  if (await confirm("Acknowledge alert", message, "Acknowledge", [comment], { perform })) refresh();
};

const silence = async (alert, refresh) => {
  const perform = async ({ time, comment }) => {
    await postAction("silence", alert, { for: time, comment });
    notifySuccess("The alert is silenced for ", time, ".");
  };
  const fields = [
    field("Duration", el("input", { name: "time", value: "2 h", required: true }), "such as 30 min or 2 h; 0 s ends a silence"),
    field("Comment", el("input", { name: "comment" })),
  ];
  if (await confirm("Silence alert", headlineOf(alert.text), "Silence", fields, { perform })) refresh();
};

const resolve = async (alert, refresh) => {
  const perform = async () => {
    await postAction("resolve", alert, {});
    notifySuccess("The alert is resolved.");
  };
  const message = [el("p", {}, headlineOf(alert.text)), "The alert and its consequences resolve. It fires again if its condition still holds after ten minutes."];
  if (await confirm("Resolve alert", message, "Resolve", [], { perform })) refresh();
};

const muteStatus = (alert) => [
  alert.acknowledged &&
    `Acknowledged by ${alert.acknowledged.by} at ${shortTime(alert.acknowledged.at_ms)}${alert.acknowledged.comment ? `: ${alert.acknowledged.comment}` : ""}. `,
  alert.silent_until_ms > Date.now() && `Silenced until ${shortTime(alert.silent_until_ms)}.`,
];

const card = (alert, followers, canAct, refresh) => {
  const access = { needs: "operate" };
  const headline = withJobId(headlineOf(alert.text), alert.subject);
  return el(
    "li",
    { class: `alert ${isMuted(alert) ? "" : alert.severity === "error" ? "bad" : "warn"}`, "data-key": `${alert.rule} ${alert.subject}` },
    el("p", {}, el("b", {}, withCode(headline)), " ", el("small", {}, `${alert.severity} since ${shortTime(alert.since_ms)}`)),
    el("p", { class: "dim" }, splitAlert(alert.text).details),
    el("p", {}, el("span", { class: "dim" }, "Impact: "), alert.means, "."),
    el("p", {}, el("span", { class: "dim" }, "Remedy: "), withCode(alert.change), "."),
    el("p", { class: "dim" }, muteStatus(alert)),
    el(
      "div",
      {},
      followers.length > 0 &&
        el(
          "details",
          {},
          el("summary", {}, followers.length === 1 ? "Causes 1 other alert" : `Causes ${followers.length} other alerts`),
          el(
            "ul",
            {},
            followers.map((one) => el("li", {}, one.text)),
          ),
        ),
    ),
    el(
      "div",
      { class: "buttons" },
      isJob(alert.subject) && link("jobs/" + alert.subject, "View job"),
      remedyControls(alert),
      canAct && [
        !alert.acknowledged && button("Acknowledge", () => acknowledge(alert, refresh), access),
        button("Silence", () => silence(alert, refresh), access),
        button("Resolve", () => resolve(alert, refresh), access),
      ],
    ),
  );
};

/** Further alerts of the same rule are folded. */
const MAX_CARDS_PER_RULE = 3;

/** The folded alerts of a rule, such as many jobs that wait for the same slots. */
const overflow = (roots) =>
  el(
    "li",
    { class: "alert", "data-key": "alike " + roots[0].rule },
    el(
      "details",
      {},
      el("summary", {}, `${roots.length} more alerts of the rule `, el("code", {}, roots[0].rule)),
      el(
        "ul",
        {},
        roots.map((one) => el("li", {}, isJob(one.subject) ? link("jobs/" + one.subject, one.text) : one.text)),
      ),
    ),
  );

/** Renders the response of the alerts API. */
export const firingAlerts = (alerts, refresh) => {
  const roots = causesOf(alerts);
  if (roots.length === 0) return el("p", {}, "No alerts are firing.");
  const follows = (cause) => (one) => one.follows?.rule === cause.rule && one.follows?.subject === cause.subject;
  const byRule = new Map();
  for (const cause of roots) byRule.set(cause.rule, [...(byRule.get(cause.rule) ?? []), cause]);
  return el(
    "ul",
    { class: "plain" },
    [...byRule.values()].map((all) => {
      const shown = all.length > MAX_CARDS_PER_RULE + 1 ? all.slice(0, MAX_CARDS_PER_RULE) : all;
      const rest = all.slice(shown.length);
      return [
        ...shown.map((cause) => card(cause, alerts.firing.filter(follows(cause)), alerts.causes !== undefined, refresh)),
        rest.length > 0 && overflow(rest),
      ];
    }),
  );
};
