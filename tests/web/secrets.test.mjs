// The web UI redacts the same secrets as the server, and stores none in the browser.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import test from "node:test";

import { addToHistory } from "../../crates/cluster/src/rest/page/history.js";
import { findMask, setSecretNames, withoutSecrets } from "../../crates/cluster/src/rest/page/secrets.js";

const { names, redacted, unchanged } = JSON.parse(
  readFileSync(new URL("../../crates/diagnostics/src/secret_cases.json", import.meta.url), "utf8"),
);
setSecretNames(names);

test("secrets are redacted as on the server", () => {
  for (const [text, expected] of redacted) {
    assert.equal(withoutSecrets(text), expected);
    assert.equal(withoutSecrets(expected), expected);
  }
  for (const text of unchanged) assert.equal(withoutSecrets(text), text);
});

test("every name that the server lists is redacted", () => {
  setSecretNames({ ...names, declared_options: ["pin"] });
  const scripts = [
    ...[...names.key_parts, ...names.option_suffixes].map((name) => `'a.${name}' = 'hunter2'`),
    ...[...names.key_parts, ...names.url_suffixes, ...names.url_names].map((name) => `'https://h/?${name}=hunter2'`),
    ...[...names.parameter_parts, ...names.parameter_suffixes, ...names.parameter_last_words].map((name) => `'java.options' = '-Da.${name}=hunter2'`),
    "'PIN' = 'hunter2'",
  ];
  for (const script of scripts) assert.doesNotMatch(withoutSecrets(script), /hunter2/);
  setSecretNames(names);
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
    addToHistory(text);
    assert.equal(stored[0].script, expected);
  }
});
