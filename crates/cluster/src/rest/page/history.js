// The history of scripts that were run from this browser. The JobManager redacts their secrets.

import { extension, post } from "./api.js";
import { store, loadStored } from "./storage.js";

const MAX_SCRIPTS = 40;
/** Longer scripts are not stored. */
const MAX_SCRIPT_LENGTH = 50_000;

/** The script without its secrets, which alone may be stored. Null if a quote is unclosed, or the JobManager does not respond. */
export const redact = (script) =>
  post(extension("redact"), { script }).then(
    (response) => response.script,
    () => null,
  );

/** The entries as `{ at, script, dialect }`, newest first. */
export const history = () => loadStored("history") ?? [];

/** Redacts the entries of version 0.3, which have no dialect, and whose redaction missed some secrets. */
export const redactOldEntries = async () => {
  for (const { at, script } of history().filter((one) => !("dialect" in one))) {
    const redacted = await redact(script);
    const replaced = (one) => (one.script === script ? { at, script: redacted, dialect: null } : one);
    if (redacted) store("history", history().map(replaced));
  }
};

export const addToHistory = async (script, dialect) => {
  const redacted = script.trim() && script.length <= MAX_SCRIPT_LENGTH && (await redact(script.trim()));
  if (!redacted) return;
  const others = history().filter((one) => one.script !== redacted);
  store("history", [{ at: Date.now(), script: redacted, dialect }, ...others].slice(0, MAX_SCRIPTS));
};
