// When the sample rows of a table are outdated, and when they are read again. Pure.

/** A sample is a job, so the delay between samples doubles while a table keeps changing. */
export const MIN_RELOAD_DELAY_MS = 2000;
export const MAX_RELOAD_DELAY_MS = 60_000;

/** Whether a table's status differs from the one that it had when its sample was requested. */
export const hasChanged = (sample, status) => Boolean(status) && (sample.status?.rows !== status.rows || sample.status?.bytes !== status.bytes);

/** Whether the page reads a sample again by itself. Only a stored table has a `status`. */
export const isDue = (sample, status, nowMs) => {
  const ageMs = nowMs - sample.readMs;
  if (hasChanged(sample, status)) return ageMs >= sample.delayMs;
  // An update may change neither the row count nor the size, so the rows also expire.
  return Boolean(status) && !sample.problem && ageMs >= MAX_RELOAD_DELAY_MS;
};

/** The minimum delay after the sample that replaces `previous`. It starts over once the table has been quiet. */
export const nextDelay = (previous, nowMs) => {
  if (!previous || nowMs - previous.readMs > 2 * previous.delayMs + MIN_RELOAD_DELAY_MS) return MIN_RELOAD_DELAY_MS;
  return Math.min(2 * previous.delayMs, MAX_RELOAD_DELAY_MS);
};
