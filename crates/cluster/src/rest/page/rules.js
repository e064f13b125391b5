// What is watched: the rules by what they are about, each with its limit.

import { confirm } from "./dialog.js";
import { button, el, field } from "./dom.js";
import { period } from "./format.js";

/** By the beginnings of their names. What no group knows is about jobs. */
const GROUPS = [
  ["Jobs", []],
  ["TaskManagers and their machines", ["taskmanager", "memory", "clock", "checkpoint-disk", "spill-disk"]],
  ["JobManagers", ["no-leader", "no-standby", "certificate"]],
  ["ZooKeeper", ["zookeeper"]],
];

const groupOf = ({ name }) => GROUPS.findLast(([, begins]) => begins.some((begin) => name.startsWith(begin))) ?? GROUPS[0];

const setRule = async (rule, change, again) => {
  const known =
    rule.threshold !== null &&
    field(
      `Threshold (${rule.unit})`,
      el("input", { name: "threshold", type: "number", step: "any", value: rule.threshold }),
      `usually ${rule.default_threshold}`,
    );
  const fields = [
    known,
    field(
      rule.time === "for" ? "It has to last" : "It counts what happens within",
      el("input", { name: "time", value: period(rule.time_ms) }),
      `usually ${period(rule.default_time_ms)}`,
    ),
    el("label", {}, el("input", { type: "checkbox", name: "enabled", checked: rule.enabled }), " Watch it"),
  ];
  const perform = (wanted) => {
    const settings = { enabled: wanted.enabled === "on", [rule.time]: wanted.time };
    if (known) settings.threshold = Number(wanted.threshold);
    return change(`Setting ${rule.name}`, { rules: { [rule.name]: settings } });
  };
  if (await confirm(`The rule ${rule.name}`, `${rule.when}: ${rule.means}.`, "Set it", fields, { perform })) again();
};

const isChanged = (rule) => !rule.enabled || rule.threshold !== rule.default_threshold || rule.time_ms !== rule.default_time_ms;

/** From when on it fires, in words. */
const limit = (rule) =>
  [rule.threshold !== null && `${rule.threshold} ${rule.unit}`, rule.time_ms > 0 && `${rule.time} ${period(rule.time_ms)}`]
    .filter(Boolean)
    .join(", ");

const line = (rule, change, again) =>
  el(
    "li",
    { "data-key": rule.name },
    el("span", {}, el("b", {}, rule.name.replaceAll("-", " ")), el("small", { class: "block" }, rule.when)),
    el(
      "span",
      { class: rule.firing > 0 ? (rule.severity === "error" ? "bad" : "warn") : "dim" },
      rule.firing > 0 ? "firing" : rule.enabled ? limit(rule) : "not watched",
      isChanged(rule) && rule.enabled && el("small", { class: "block" }, "changed"),
    ),
    button("Change", () => setRule(rule, change, again), { needs: "operate", "aria-label": `Change ${rule.name}` }),
  );

/** `change` writes a part of the settings. */
export const watched = (rules, change, again) =>
  GROUPS.map((group) => {
    const own = rules.filter((rule) => groupOf(rule) === group);
    const [firing, changed] = [own.filter((rule) => rule.firing > 0).length, own.filter(isChanged).length];
    const says = [`${own.length} rules`, firing > 0 && `${firing} firing`, changed > 0 && `${changed} changed`].filter(Boolean).join(", ");
    return el(
      "details",
      { class: "rules", "data-key": group[0] },
      el("summary", {}, el("b", {}, group[0]), " ", el("small", {}, says)),
      el(
        "ul",
        { class: "plain" },
        own.map((rule) => line(rule, change, again)),
      ),
    );
  });
