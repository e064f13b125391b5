// Scripts that were run from this browser, without their passwords.

import { keep, kept } from "./kept.js";
import { withoutSecrets } from "./secrets.js";

const MOST = 40;
/** A longer script is not remembered. */
const LONGEST = 50_000;

/** The latest first: `{ at, script }`. */
export const history = () => kept("history") ?? [];

export const remember = (script) => {
  const plain = withoutSecrets(script.trim());
  if (!plain || plain.length > LONGEST) return;
  const others = history().filter((one) => one.script !== plain);
  keep("history", [{ at: Date.now(), script: plain }, ...others].slice(0, MOST));
};
