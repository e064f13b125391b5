// The web UI redacts the same secrets as the server, and stores none in the browser.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import test from "node:test";

import { remember } from "../../crates/cluster/src/rest/page/history.js";
import { findMask, withoutSecrets } from "../../crates/cluster/src/rest/page/secrets.js";

const { redacted, unchanged } = JSON.parse(readFileSync(new URL("../../crates/dataflow/src/config/secret_cases.json", import.meta.url), "utf8"));

test("secrets are redacted as on the server", () => {
  for (const [text, expected] of redacted) {
    assert.equal(withoutSecrets(text), expected);
    assert.equal(withoutSecrets(expected), expected);
  }
  for (const text of unchanged) assert.equal(withoutSecrets(text), text);
});

test("the editor finds a mask in every redacted script, and nowhere else", () => {
  for (const [text, expected] of redacted) {
    assert.match(expected.slice(...findMask(expected)), /^'?\*{6}'?$/);
    assert.equal(findMask(text), undefined);
  }
  assert.equal(findMask("/******* banner *******/ SELECT 1"), undefined);
});

test("the history stores redacted scripts only", () => {
  let stored;
  globalThis.window = { localStorage: { getItem: () => null, setItem: (_, value) => (stored = JSON.parse(value)) } };
  for (const [text, expected] of redacted) {
    remember(text);
    assert.equal(stored[0].script, expected);
  }
});
