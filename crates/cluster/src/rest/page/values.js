// Interprets the values of a query result by their SQL types. A value is the server's text, or null. Pure.

export const isInteger = ({ type }) => /^(TINYINT|SMALLINT|INT|BIGINT)\b/.test(type);

export const isNumber = (column) => isInteger(column) || /^(FLOAT|DOUBLE|DECIMAL)\b/.test(column.type);

export const isTemporal = ({ type }) => /^(DATE|TIME|TIMESTAMP|TIMESTAMP_LTZ)\b/.test(type);

const compare = (a, b) => (a < b ? -1 : a > b ? 1 : 0);

/** All values of a DECIMAL column have the same scale, so their digits compare as integers. */
const compareExactNumbers = (a, b) => compare(BigInt(a.replace(".", "")), BigInt(b.replace(".", "")));

/** As in SQL, NaN is the largest value. */
const compareFloats = (a, b) => compare(a === "NaN", b === "NaN") || compare(Number(a), Number(b));

/** Compares by code points, as SQL does. JavaScript's `<` compares UTF-16 units. */
const compareTexts = (a, b) => {
  let at = 0;
  while (at < a.length && a[at] === b[at]) at++;
  return compare(a.codePointAt(at) ?? -1, b.codePointAt(at) ?? -1);
};

/** The function that compares two non-null values of a column, or null if their texts do not reveal their order. */
export const comparatorOf = (column) => {
  if (/^(FLOAT|DOUBLE)\b/.test(column.type)) return compareFloats;
  if (isNumber(column)) return compareExactNumbers;
  return isTemporal(column) || /^(STRING|VARCHAR|CHAR|BOOLEAN)\b/.test(column.type) ? compareTexts : null;
};

/**
 * The position of a number or a time on an axis, or null if it has none. A time is read as milliseconds in UTC,
 * so that the browser's time zone cannot shift it.
 */
export const positionOf = (column, value) => {
  if (value === null) return null;
  let position = Number(value);
  if (isTemporal(column)) {
    const [, date = "1970-01-01", time = "00:00:00", fraction = ""] = /^(\S+-\d\d)? ?([\d:]+)?(\.\d+)?/.exec(value);
    position = Date.parse(`${date}T${time}Z`) + Number("0" + fraction) * 1000;
  }
  return Number.isFinite(position) ? position : null;
};

/** Whether `sortRows` can apply a key of ORDER BY. The key's `column` is null if the query does not select it. */
export const isSortable = (columns, key) => key.column !== null && comparatorOf(columns[key.column]) !== null;

/** Sorts rows by the keys of ORDER BY, up to the first key that is not sortable. */
export const sortRows = (columns, rows, order) => {
  const end = order.findIndex((key) => !isSortable(columns, key));
  const keys = order.slice(0, end < 0 ? order.length : end).map((key) => ({ ...key, compareValues: comparatorOf(columns[key.column]) }));
  return rows.toSorted((first, second) => {
    for (const { column, descending, nulls_first: nullsFirst, compareValues } of keys) {
      const [a, b] = [first[column], second[column]];
      if (a === b) continue;
      if (a === null || b === null) return (a === null) === nullsFirst ? -1 : 1;
      const result = compareValues(a, b);
      if (result !== 0) return descending ? -result : result;
    }
    return 0;
  });
};
