// Redacts passwords and tokens in a script before the browser stores it.
//
// The algorithm is a port of `hidden` in crates/diagnostics/src/secret.rs, and both are tested against
// secret_cases.json there. The names that mark secrets come from the server.

const MASK = "******";
/** A redacted SQL string. */
export const HIDDEN = `'${MASK}'`;

/** The server's `secret_names`. Redaction throws until they are set, so nothing is stored unredacted. */
let names = null;

export const setSecretNames = (serverNames) => {
  names = serverNames;
};

const containsAny = (name, parts) => parts.some((part) => name.includes(part));
const endsWithAny = (name, suffixes) => suffixes.some((suffix) => name.endsWith(suffix));

const isSecretOption = (name) =>
  containsAny(name, names.key_parts) || endsWithAny(name, names.option_suffixes) || names.declared_options.includes(name);

const isSecretParameter = (name) => containsAny(name, names.key_parts) || endsWithAny(name, names.url_suffixes) || names.url_names.includes(name);

const isPublicParameter = (name, value) =>
  name.includes("/") || names.public_url_names.split(" ").includes(name) || endsWithAny(name, names.public_url_suffixes) || /^(true|false)$/i.test(value);

const isSecretEntry = (name) =>
  containsAny(name, [...names.key_parts, ...names.parameter_parts]) ||
  endsWithAny(name, names.parameter_suffixes) ||
  names.parameter_last_words.includes(name.split(/[._-]/).at(-1));

/** The keys whose values are lists of named parameters. */
const PARAMETER_LIST = /^(pipeline\.global-job-parameters$|java\.options$|env\.java\.opts)/;
const hasSecretEntry = (list) => [...list.matchAll(/([\w.-]+)['"\s]*[:=][^,]/g)].some(([, name]) => isSecretEntry(name.toLowerCase()));

/** The content of a quoted value, which may be unterminated. */
const QUOTED = { "'": /^(?:[^']|'')*/, '"': /^(?:[^"\\]|\\[^]?|"")*/ };

/** The `[start, end]` ranges of values that follow the name of a secret option. */
function* optionValues(text) {
  for (const { 0: name, index } of text.matchAll(/[\w.-]+/g)) {
    const isList = PARAMETER_LIST.test(name);
    if (!isList && !isSecretOption(name.toLowerCase())) continue;
    const [gap, quote] = /^(['"`]?)\s*/.exec(text.slice(index + name.length));
    let start = index + name.length + gap.length;
    const isAssigned = text[start] === "=" || (quote !== "" && text[start] === ":");
    if (isAssigned) start += /^[:=> \t\r\n]*/.exec(text.slice(start))[0].length;
    const content = QUOTED[text[start]];
    // A quoted value counts even if the user forgot the `=`.
    const isQuoted = content && (isAssigned || quote === "'");
    if (!isQuoted && !isAssigned) continue;
    if (isQuoted) start += 1;
    const [value] = (isQuoted ? content : isList ? /^\S*/ : /^[^ \t\r\n,;)&'"]*/).exec(text.slice(start));
    if (!isList || value === MASK || hasSecretEntry(value)) yield [start, start + value.length];
  }
}

/** The ranges of passwords in a URL: in its user information, and in its query. In a query's data, only names mark secrets. */
function* urlPasswords(url, isData) {
  for (const { index } of url.matchAll(/:\/\//g)) {
    const [start, rest] = [index + 3, url.slice(index + 3)];
    const [authority] = /^[^/?#]*/.exec(rest);
    const port = /:([^:]*)$/.exec(authority)?.[1] ?? "";
    const isHost = /^\d*$|]/.test(port);
    // Otherwise a password contains an unescaped slash.
    const end = (authority.includes("@") || isHost ? authority : rest).lastIndexOf("@");
    const colon = rest.indexOf(":");
    if (colon >= 0 && colon < end) yield [start + colon + 1, start + end];
  }
  let start = url.indexOf("?") + 1;
  const isAddress = !isData && /^jdbc:|:\/\//.test(url.slice(0, start));
  for (const parameter of start > 0 ? url.slice(start).split("&") : []) {
    const equals = parameter.indexOf("=");
    const name = parameter.slice(0, equals).toLowerCase().replaceAll("_", "-");
    if (equals >= 0 && (isSecretParameter(name) || (isAddress && !isPublicParameter(name, parameter.slice(equals + 1)))))
      yield [start + equals + 1, start + parameter.length];
    start += parameter.length + 1;
  }
}

/** Whether a string literal that is not an option's value starts after this text. */
const opensData = (text) => text.endsWith("'") && !/'\s*=\s*'$/.test(text.slice(-64));

/** The ranges of all secrets in a text, sorted and disjoint. */
const secretRanges = (text) => {
  const ranges = [...optionValues(text)];
  for (const { 0: word, index } of text.matchAll(/[^\s'"`<>);]+/g))
    for (const [start, end] of urlPasswords(word, opensData(text.slice(0, index)))) ranges.push([index + start, index + end]);
  const merged = [];
  for (const [start, end] of ranges.filter(([start, end]) => start < end).sort(([a], [b]) => a - b)) {
    const last = merged.at(-1);
    if (last && start < last[1]) last[1] = Math.max(last[1], end);
    else merged.push([start, end]);
  }
  return merged;
};

/** The script with each secret replaced by a mask. */
export const withoutSecrets = (script) =>
  secretRanges(script).reduceRight(
    (text, [start, end]) => (text.startsWith(MASK, start) ? text : text.slice(0, start) + MASK + text.slice(end)),
    script,
  );

/** The range of a mask that the user must replace before the script can run, if there is one. */
export const findMask = (script) => {
  const start = script.indexOf(HIDDEN);
  return start >= 0 ? [start, start + HIDDEN.length] : secretRanges(script).find(([start]) => script.startsWith(MASK, start));
};
