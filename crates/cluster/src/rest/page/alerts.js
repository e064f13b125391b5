// The Alerts view: firing alerts, receivers and rules.

import { request, extension, post } from "./api.js";
import { runOperation, confirm, notifySuccess } from "./dialog.js";
import { button, el, field, table, withCode } from "./dom.js";
import { firingAlerts } from "./firing.js";
import { ruleGroups } from "./rules.js";

/** Applies a partial update to the alert settings. */
const updateSettings = async (what, change, options = {}) => {
  const { revision } = await post(extension("alerts"), { change, ...options });
  notifySuccess(`${what}. The alert settings are at revision ${revision}.`);
};

const select = (name, values) =>
  el(
    "select",
    { name },
    values.map((value) => el("option", {}, value)),
  );
const input = (name, placeholder, attributes) => el("input", { name, placeholder, required: true, spellcheck: "false", ...attributes });

const addReceiver = async (kind, refresh) => {
  const fields = {
    webhook: () => [
      field(
        "URL",
        input("url", "https://…", { type: "url" }),
        withCode("Visible to all users. For a secret URL, use `streamkeeper alerts set --webhook-file`."),
      ),
      field("Message format", select("shape", ["json", "slack", "teams", "pagerduty", "alertmanager"])),
    ],
    email: () => [
      field("To", input("to", "ops@example.com", { type: "email" })),
      field("From", input("from", "cluster@example.com", { type: "email" })),
      field("SMTP server", input("server", "smtp.example.com:587")),
    ],
  }[kind]();
  const allFields = [
    field("Name", input("name", kind === "email" ? "mail" : "chat", { pattern: "[\\w\\-]+" })),
    ...fields,
    field("Minimum severity", select("severity", ["warning", "error"])),
  ];
  const perform = ({ name, severity: from, to, ...rest }) => {
    const receiver = { [kind]: kind === "email" ? { ...rest, to: [to] } : rest, ...(from === "error" && { severity: from }) };
    return updateSettings(`Added ${name}`, { receivers: { [name]: receiver } }, { create_only: true });
  };
  const message = "The receiver is notified when an alert fires, and when it resolves.";
  if (await confirm(kind === "email" ? "Add an email receiver" : "Add a webhook receiver", message, "Add", allFields, { perform })) refresh();
};

const test = (receiver, refresh) =>
  runOperation(`Testing ${receiver.name}`, async () => {
    const { receivers } = await post(extension("alerts/test"), { receiver: receiver.name });
    const failed = receivers.find(({ error }) => error);
    refresh();
    if (failed) throw new Error(failed.error);
    return `Sent a test notification to ${receiver.name}.`;
  });

const remove = async (receiver, refresh) => {
  const perform = () => updateSettings(`Removed ${receiver.name}`, { receivers: { [receiver.name]: null } });
  if (await confirm(`Remove ${receiver.name}`, `${receiver.to} will no longer be notified.`, "Remove", [], { isDangerous: true, perform })) refresh();
};

export const alerts = async (_, refresh) => {
  const settings = await request(extension("alerts"));
  return [
    el("h1", {}, "Alerts"),
    el("pre", { class: "bad" }, settings.problem ?? ""),
    firingAlerts(settings, refresh),
    el("h2", {}, "Receivers"),
    table(
      ["Name", "Destination", "Minimum severity", "#Queued", "Last error", ""],
      settings.receivers.map((one) => [
        one.name,
        `${one.kind}: ${one.to}`,
        one.severity ?? "warning",
        one.waiting,
        one.error,
        el(
          "span",
          { class: "buttons" },
          button("Test", () => test(one, refresh), { needs: "operate" }),
          button("Remove", () => remove(one, refresh), { class: "danger", needs: "operate" }),
        ),
      ]),
      "No receivers. Alerts appear only here, in the log and in the events.",
    ),
    el(
      "p",
      { class: "buttons" },
      button("Add webhook", () => addReceiver("webhook", refresh), { needs: "operate" }),
      button("Add email", () => addReceiver("email", refresh), { needs: "operate" }),
    ),
    el("h2", {}, "Rules"),
    ...ruleGroups(settings.rules, updateSettings, refresh),
  ];
};
