// The editor's examples. Each runs on a new cluster, any number of times, and adds nothing to its catalog.

import { extension, request } from "./api.js";
import { button, el } from "./dom.js";

const DOCUMENT = "example";
const READ_LIMIT = `CONFIG('${DOCUMENT}', 'limit')`;

const EXAMPLES = {
  "Live ranking": `-- The result updates until you stop the script.
CREATE TEMPORARY TABLE orders (customer INT, amount INT) WITH (
  'connector' = 'datagen', 'rows-per-second' = '20',
  'fields.customer.min' = '1', 'fields.customer.max' = '9',
  'fields.amount.min' = '1', 'fields.amount.max' = '100');

SELECT 'customer ' || CAST(customer AS STRING) AS name, SUM(amount) AS total
FROM orders GROUP BY customer ORDER BY total DESC LIMIT 5;`,

  "Time series": `-- Three sensors over one day. Choose Chart to see a line for each.
CREATE TEMPORARY TABLE ticks (n INT) WITH ('connector' = 'datagen',
  'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '23');

SELECT TIMESTAMPADD(HOUR, n, TIMESTAMP '2026-06-01 00:00:00') AS measured_at, sensor,
       ROUND(mean - swing * COS(PI() * (n - 3) / 12), 1) AS celsius
FROM ticks,
     (VALUES ('roof', 18, 9), ('hall', 21, 2), ('cellar', 11, 1)) AS sensors (sensor, mean, swing)
ORDER BY measured_at, sensor;`,

  "Query a file": `-- Write a sample file below the cluster's working directory.
SET 'execution.runtime-mode' = 'batch';
CREATE TEMPORARY TABLE sample (city STRING, amount INT) WITH (
  'connector' = 'filesystem', 'path' = 'streamkeeper-example-orders', 'format' = 'json');
INSERT OVERWRITE sample
VALUES ('Oslo', 20), ('Bergen', 35), ('Oslo', 80), ('Tromsø', 12), ('Bergen', 15);

-- A quoted path on the cluster is a table: CSV, JSON, Parquet, Excel and more.
SELECT city, COUNT(*) AS orders, SUM(amount) AS total
FROM 'streamkeeper-example-orders' GROUP BY city ORDER BY total DESC;`,

  "Live configuration": `-- Run this, then choose Set limit below. The running query applies each new revision.
-- Until the document exists, the limit is 900.
-- In a shell: streamkeeper config set ${DOCUMENT} limit=500
CREATE TEMPORARY TABLE payments (amount INT) WITH ('connector' = 'datagen',
  'rows-per-second' = '20', 'fields.amount.min' = '1', 'fields.amount.max' = '1000');

SELECT revision, max_amount, COUNT(*) AS payments,
       COUNT(*) FILTER (WHERE amount > max_amount) AS flagged
FROM (SELECT amount, CONFIG_REVISION('${DOCUMENT}') AS revision,
             COALESCE(TRY_CAST(${READ_LIMIT} AS INT), 900) AS max_amount FROM payments)
GROUP BY revision, max_amount;`,
};

/** A button for each example, which passes its script to `open`. */
export const exampleButtons = (open) =>
  el(
    "p",
    { class: "examples", role: "group", "aria-label": "Examples" },
    el("span", { class: "dim" }, "Examples:"),
    Object.entries(EXAMPLES).map(([name, script]) => button(name, () => open(script), { class: "plain" })),
  );

/** Whether a script reads the value that `limitForm` writes. */
export const readsExampleLimit = (script) => script.includes(READ_LIMIT);

/** The form that changes the example's document, so that the user can watch the query react. */
export const limitForm = () => {
  const limit = el("input", { type: "number", min: 0, max: 1000, value: 500, required: true });
  const outcome = el("span", { role: "status" });
  const submit = async (event) => {
    event.preventDefault();
    try {
      const { scope, revision } = await request(extension(`config/${DOCUMENT}`), "PATCH", { set: { limit: limit.valueAsNumber } });
      outcome.replaceChildren(el("span", { class: "dim" }, `Wrote revision ${revision} of ${scope}.`));
    } catch (error) {
      outcome.replaceChildren(el("span", { class: "bad" }, error.message));
    }
  };
  const label = el("label", {}, "Limit in the document ", el("code", {}, DOCUMENT), " ", limit);
  return el("form", { class: "buttons", submit }, label, button("Set limit", null, { type: "submit", needs: "administer" }), outcome);
};
