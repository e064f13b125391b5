// The alert rules, grouped by component, with their thresholds.

import { confirm } from "./dialog.js";
import { button, el, field } from "./dom.js";
import { period } from "./format.js";

/** The name prefixes of each group. All other rules belong to the first. */
const GROUPS = [
  ["Jobs", []],
  ["TaskManagers and hosts", ["taskmanager", "memory", "clock", "checkpoint-disk", "spill-disk"]],
  ["JobManagers", ["no-leader", "no-standby", "certificate"]],
  ["ZooKeeper", ["zookeeper"]],
];

const groupOf = ({ name }) => GROUPS.findLast(([, prefixes]) => prefixes.some((prefix) => name.startsWith(prefix))) ?? GROUPS[0];

const setRule = async (rule, change, refresh) => {
  const threshold =
    rule.threshold !== null &&
    field(
      `Threshold (${rule.unit})`,
      el("input", { name: "threshold", type: "number", step: "any", value: rule.threshold }),
      `Leave it empty for the default, ${rule.default_threshold}.`,
    );
  const fields = [
    threshold,
    field(
      rule.time === "for" ? "Pending period" : "Counting window",
      el("input", { name: "time", value: period(rule.time_ms) }),
      `Leave it empty for the default, ${period(rule.default_time_ms)}.`,
    ),
    el("label", {}, el("input", { type: "checkbox", name: "enabled", checked: rule.enabled }), " Enabled"),
  ];
  const perform = (values) => {
    // Null removes a setting, so that its default applies. `for` is also the key of a counting window.
    const settings = { enabled: values.enabled === "on", for: values.time.trim() || null };
    if (threshold) settings.threshold = values.threshold === "" ? null : Number(values.threshold);
    return change(`Updated ${rule.name}`, { rules: { [rule.name]: settings } });
  };
  if (await confirm(`Rule ${rule.name}`, `${rule.when}: ${rule.means}.`, "Save", fields, { perform })) refresh();
};

const isChanged = (rule) => !rule.enabled || rule.threshold !== rule.default_threshold || rule.time_ms !== rule.default_time_ms;

/** A rule's threshold and duration. */
const limit = (rule) =>
  [rule.threshold !== null && `${rule.threshold} ${rule.unit}`, rule.time_ms > 0 && `${rule.time} ${period(rule.time_ms)}`]
    .filter(Boolean)
    .join(", ");

const line = (rule, change, refresh) =>
  el(
    "li",
    { "data-key": rule.name },
    el("span", {}, el("b", {}, rule.name.replaceAll("-", " ")), el("small", { class: "block" }, rule.when)),
    el(
      "span",
      { class: rule.firing > 0 ? (rule.severity === "error" ? "bad" : "warn") : "dim" },
      rule.firing > 0 ? "firing" : rule.enabled ? limit(rule) : "disabled",
      isChanged(rule) && rule.enabled && el("small", { class: "block" }, "changed"),
    ),
    button("Edit", () => setRule(rule, change, refresh), { needs: "operate", "aria-label": `Edit ${rule.name}` }),
  );

/** `change` applies a partial update to the alert settings. */
export const ruleGroups = (rules, change, refresh) =>
  GROUPS.map((group) => {
    const members = rules.filter((rule) => groupOf(rule) === group);
    const [firing, changed] = [members.filter((rule) => rule.firing > 0).length, members.filter(isChanged).length];
    const summary = [`${members.length} rules`, firing > 0 && `${firing} firing`, changed > 0 && `${changed} changed`].filter(Boolean).join(", ");
    return el(
      "details",
      { class: "rules", "data-key": group[0] },
      el("summary", {}, el("b", {}, group[0]), " ", el("small", {}, summary)),
      el(
        "ul",
        { class: "plain" },
        members.map((rule) => line(rule, change, refresh)),
      ),
    );
  });
