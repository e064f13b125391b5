// CSV export of query results. Pure.

/** An empty string is quoted, so that it differs from NULL. */
const quoted = (text) => (/^$|[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text);

/** Text that a spreadsheet would run. Dashes alone, a number and a telephone number are no formulas. */
const FORMULA = /^[ \t\n\f\r]*([=@].|[+-](?![0-9 .,()]*$|-*$))/s;

/** `isNumber` marks the numeric columns, whose values are not escaped. */
export const csv = (names, rows, isNumber) => {
  const text = (value) => quoted(FORMULA.test(value) ? "'" + value : value);
  const cell = (value, at) => (value === null ? "" : isNumber[at] ? value : text(value));
  // The byte order mark makes spreadsheets read the file as UTF-8.
  return "\ufeff" + [names.map(text), ...rows.map((row) => row.map(cell))].map((cells) => cells.join(",") + "\r\n").join("");
};
