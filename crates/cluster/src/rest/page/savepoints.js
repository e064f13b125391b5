// Lists savepoints and retained checkpoints, for restoring or deletion.

import { request, extension, post } from "./api.js";
import { runOperation, confirm } from "./dialog.js";
import { button, el, table } from "./dom.js";
import { openRestore } from "./editor.js";
import { ago, time } from "./format.js";
import { awaitOperation } from "./operations.js";

/** Loaded only when the list is opened, because the JobManager has to scan directories. */
let listing = null;

const load = async (refresh) => {
  listing = null;
  const result = await request(extension("restorable")).catch((error) => ({ restorable: [], problem: error.message }));
  listing = { ...result, listedMs: Date.now() };
  refresh();
};

const dispose = async (savepoint, refresh) => {
  const message = "Its files are deleted permanently. A job that was restored from it no longer needs it once it has completed a checkpoint.";
  if (!(await confirm("Delete a savepoint", [el("p", {}, el("code", {}, savepoint.path)), message], "Delete savepoint", [], { isDangerous: true })))
    return;
  await runOperation("Deleting the savepoint", async () => {
    const trigger = await post("savepoint-disposal", { "savepoint-path": savepoint.path });
    await awaitOperation(`savepoint-disposal/${trigger["request-id"]}`);
    return "The savepoint is deleted.";
  });
  load(refresh);
};

const restoreFrom = (one) => {
  openRestore(one.path);
  location.hash = "#/sql";
};

export const savepoints = (refresh) =>
  el(
    "details",
    { "data-key": "savepoints", toggle: (event) => event.currentTarget.open && load(refresh) },
    el("summary", {}, "Savepoints and retained checkpoints"),
    listing &&
      el(
        "p",
        { class: "dim" },
        `Listed ${ago(listing.listedMs)}. `,
        button("Reload", () => load(refresh), { class: "plain" }),
      ),
    listing?.problem && el("pre", { class: "bad" }, listing.problem),
    listing
      ? table(
          ["Kind", "Job", "Completed", "Directory", ""],
          listing.restorable.map((one) => [
            one.is_savepoint ? "savepoint" : "checkpoint",
            one.job,
            time(one.completed_ms),
            el("code", {}, one.path),
            el(
              "span",
              { class: "buttons" },
              button("Restore", () => restoreFrom(one), { needs: "operate" }),
              one.is_savepoint && button("Delete", () => dispose(one, refresh), { class: "danger", needs: "operate" }),
            ),
          ]),
          "None found.",
        )
      : el("p", { class: "dim" }, "Loading…"),
  );
