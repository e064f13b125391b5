// The SQL editor's sidebar: the catalog, the script history, and the options of connectors and formats.

import { request, extension, post } from "./api.js";
import { button, el, table } from "./dom.js";
import { time } from "./format.js";
import { history } from "./history.js";
import { tablesOf } from "./tokens.js";

/** The names that a script can use, for the sidebar and for completion. */
export const vocabulary = { tables: [], columns: new Map(), functions: [], connectors: [], formats: [] };

let isLoaded = false;
/** By table, the version whose columns were parsed for completion. */
const parsed = new Map();
/** By qualified table name, the version that was described and the rows of `DESCRIBE`. */
const described = new Map();
let search = "";

/** Renders backquoted parts of a text as code. */
const prose = (help) => help.split("`").map((part, at) => (at % 2 ? el("code", {}, part) : part));

const quoted = (text) => `'${text.replaceAll("'", "''")}'`;

/** An example value for an option: its first allowed value, or its literal default. */
const valueOf = ({ values, default: defaultValue }) => values[0] ?? (/^`.*`$/.test(defaultValue) ? defaultValue.slice(1, -1) : "");

const options = (of, prefix, insert) =>
  table(
    ["Option", "Default", ""],
    of.options.map((option) => {
      const name = prefix + option.name;
      const others = option.values.length > 1 ? ["one of ", option.values.join(", "), option.help ? ": " : ""] : [];
      return [
        button(name, () => insert(`${quoted(name)} = ${quoted(valueOf(option))}`), { class: "word" }),
        prose(option.default),
        [...others, ...prose(option.help)],
      ];
    }),
    "No options.",
  );

const entry = (one, prefix, insert) =>
  el(
    "details",
    { "data-key": one.name },
    el("summary", {}, el("code", {}, one.name), " ", el("span", { class: "dim" }, one.can.join(", "))),
    options(one, prefix, insert),
  );

const rowsOf = async (script) => (await post(extension("sql"), { script })).steps.flatMap(({ rows }) => rows ?? []);

/** Loads a table's columns, once per version. */
export const describe = async ({ name, plain, version }) => {
  if (described.get(name)?.version === version) return;
  described.set(name, { version, columns: null });
  const columns = await rowsOf(`DESCRIBE ${name}`).catch((error) => ({ problem: error.message }));
  described.set(name, { version, columns });
  if (!columns.problem)
    vocabulary.columns.set(
      plain,
      columns.map(([column]) => column),
    );
};

const columnsOf = ({ name, kind }, insert) => {
  const columns = described.get(name)?.columns;
  if (!columns) return el("p", { class: "dim" }, "Loading…");
  if (columns.problem) return el("p", { class: "bad" }, columns.problem);
  return el(
    "ul",
    { class: "plain columns" },
    el(
      "li",
      {},
      button(name, () => insert(name), { class: "word" }),
      " ",
      el("small", {}, `${kind} name`),
    ),
    columns.map(([column, type]) =>
      el(
        "li",
        {},
        button(column, () => insert(column), { class: "word" }),
        " ",
        el("small", {}, type),
      ),
    ),
  );
};

/** The catalog's tables and views, with their names as a script writes them. */
let objects = [];

/** Loads the connectors, formats and functions once, and the catalog on each call. */
export const loadVocabulary = async () => {
  if (!isLoaded) {
    Object.assign(vocabulary, await request(extension("connectors")));
    // Functions only serve completion, so a failure is ignored.
    rowsOf("SHOW FUNCTIONS").then(
      (rows) => (vocabulary.functions = rows.map(([name]) => name)),
      () => {},
    );
    isLoaded = true;
  }
  const catalog = await request(extension("catalog"));
  objects = catalog.objects.map(({ database, object, content, version }) => {
    const name = [database === "default_database" ? null : database, object]
      .filter(Boolean)
      .map((part) => (/^[A-Za-z_]\w*$/.test(part) ? part : "`" + part + "`"))
      .join(".");
    return { name, plain: object, kind: content.kind, version };
  });
  vocabulary.tables = objects.map(({ name }) => name);
  for (const { object, content, version } of catalog.objects) {
    if (parsed.get(object) === version) continue;
    parsed.set(object, version);
    vocabulary.columns.set(object, tablesOf(content.statement).get(object) ?? []);
  }
};

/** Further tables are reachable through the search. */
const MAX_LISTED_TABLES = 100;

const tables = (insert, refresh) => {
  const found = objects.filter(({ name }) => name.toLowerCase().includes(search.toLowerCase()));
  const input = (event) => {
    search = event.currentTarget.value;
    refresh();
  };
  return [
    el("h2", {}, "Tables and views"),
    el(
      "div",
      {},
      objects.length > 12 && el("input", { type: "search", "aria-label": "Search tables", placeholder: `Search ${objects.length} tables`, input }),
    ),
    objects.length > 0
      ? el(
          "div",
          {},
          found
            .slice(0, MAX_LISTED_TABLES)
            .map((one) =>
              el(
                "details",
                { "data-key": one.name, toggle: async (event) => event.currentTarget.open && (await describe(one), refresh()) },
                el("summary", {}, el("code", {}, one.name), " ", el("span", { class: "dim" }, one.kind)),
                columnsOf(one, insert),
              ),
            ),
          found.length > MAX_LISTED_TABLES && el("p", { class: "dim" }, `and ${found.length - MAX_LISTED_TABLES} more`),
        )
      : el("p", { class: "dim" }, "None yet. CREATE TABLE adds a table to the catalog; a temporary table lasts for one script."),
  ];
};

/** `insert` inserts text into the script, `open` loads an entry of the history, and `refresh` redraws the sidebar. */
export const sidebar = (insert, open, refresh) => [
  ...tables(insert, refresh),
  el("h2", {}, "History"),
  el(
    "details",
    { "data-key": "history" },
    el("summary", {}, "Recent scripts"),
    history().length === 0 && el("p", { class: "dim" }, "None yet."),
    el(
      "ul",
      { class: "plain history" },
      history().map((one) =>
        el(
          "li",
          {},
          button(one.script.slice(0, 300), () => open(one), { class: "word", title: "Open in the editor" }),
          el("small", {}, time(one.at)),
        ),
      ),
    ),
  ),
  el("h2", {}, "Connectors"),
  vocabulary.connectors.map((one) => entry(one, "", insert)),
  el("h2", {}, "Formats"),
  vocabulary.formats.map((one) => entry(one, one.name + ".", insert)),
];
