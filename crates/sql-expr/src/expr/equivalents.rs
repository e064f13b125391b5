//! Proposes a replacement for an unknown function: the Flink SQL equivalent of a function from another
//! dialect, or the built-in function with the nearest name.
//!
//! Invariant: no name in the table is a built-in function, and every replacement is valid Flink SQL.

use super::FunctionError;
use streamkeeper_text::nearest;

use super::aggregate::TABLE as AGGREGATES;
use super::functions::named;

/// Functions of PostgreSQL, DuckDB, MySQL and Spark: their names, the Flink SQL replacement, and a remark.
#[rustfmt::skip]
const EQUIVALENTS: &[(&[&str], &str, &str)] = &[
    // Strings.
    (&["LENGTH", "LEN", "STRLEN"], "CHAR_LENGTH(s)", "or CARDINALITY for an array"),
    (&["UCASE"], "UPPER(s)", ""),
    (&["LCASE"], "LOWER(s)", ""),
    (&["STRPOS", "CHARINDEX"], "POSITION('part' IN s)", ""),
    (&["CONTAINS"], "POSITION('part' IN s) > 0", "or ARRAY_CONTAINS for an array"),
    (&["STARTS_WITH", "PREFIX"], "STARTSWITH(s, 'prefix')", ""),
    (&["ENDS_WITH", "SUFFIX"], "ENDSWITH(s, 'suffix')", ""),
    (&["SPLIT_PART", "SUBSTRING_INDEX"], "SPLIT_INDEX(s, ',', 0)", "which counts from 0"),
    (&["STRING_SPLIT", "STR_SPLIT", "STRING_TO_ARRAY"], "SPLIT(s, ',')", ""),
    (&["REGEXP_MATCHES", "REGEXP_LIKE", "REGEXP_CONTAINS"], "REGEXP(s, 'pattern')", ""),
    (&["FORMAT", "FORMAT_STRING"], "PRINTF('%s', s)", ""),
    (&["JSON_EXTRACT", "JSON_EXTRACT_STRING", "JSON_EXTRACT_PATH_TEXT", "GET_JSON_OBJECT"], "JSON_VALUE(s, '$.key')", "or JSON_QUERY for an object"),
    (&["TO_JSON"], "JSON_STRING(x)", ""),
    (&["GEN_RANDOM_UUID"], "UUID()", ""),
    // Dates and times.
    (&["DATE_TRUNC", "DATETRUNC", "TIMESTAMP_TRUNC"], "FLOOR(ts TO MONTH)", "with the unit that you need"),
    (&["DATE_PART", "DATEPART"], "EXTRACT(YEAR FROM ts)", "with the unit that you need"),
    (&["DATE_DIFF", "DATEDIFF", "AGE"], "TIMESTAMPDIFF(DAY, earlier, later)", ""),
    (&["DATE_ADD", "DATEADD", "DATE_SUB", "ADD_MONTHS"], "TIMESTAMPADD(DAY, 1, ts)", ""),
    (&["STRFTIME", "TO_CHAR", "FORMAT_DATE"], "DATE_FORMAT(ts, 'yyyy-MM-dd HH:mm:ss')", ""),
    (&["STRPTIME", "STR_TO_DATE", "PARSE_TIMESTAMP"], "TO_TIMESTAMP(s, 'yyyy-MM-dd HH:mm:ss')", ""),
    (&["DATE"], "CAST(ts AS DATE)", ""),
    (&["DAY"], "DAYOFMONTH(ts)", ""),
    (&["DAYNAME"], "DATE_FORMAT(ts, 'EEEE')", ""),
    (&["MONTHNAME"], "DATE_FORMAT(ts, 'MMMM')", ""),
    (&["WEEKDAY", "ISODOW"], "DAYOFWEEK(ts)", "which is 1 for Sunday"),
    (&["WEEKOFYEAR"], "WEEK(ts)", ""),
    (&["EPOCH"], "EXTRACT(EPOCH FROM ts)", ""),
    (&["EPOCH_MS"], "TO_TIMESTAMP_LTZ(x, 3)", ""),
    (&["TODAY", "CURDATE"], "CURRENT_DATE", ""),
    (&["GETDATE", "SYSDATE"], "CURRENT_TIMESTAMP", ""),
    // Numbers and conditions.
    (&["POW"], "POWER(x, 2)", ""),
    (&["TRUNC"], "TRUNCATE(x, 0)", ""),
    (&["RANDOM"], "RAND()", ""),
    (&["NVL", "ISNULL"], "COALESCE(x, 0)", ""),
    (&["IIF", "IFF"], "IF(x > 0, 'yes', 'no')", ""),
    // Arrays.
    (&["ARRAY_LENGTH", "ARRAY_SIZE", "SIZE"], "CARDINALITY(items)", ""),
    (&["ARRAY_TO_STRING"], "ARRAY_JOIN(items, ',')", ""),
    (&["LIST_CONTAINS"], "ARRAY_CONTAINS(items, 'item')", ""),
    // Aggregates.
    (&["STRING_AGG", "GROUP_CONCAT"], "LISTAGG(s, ',')", ""),
    (&["LIST", "COLLECT_LIST"], "ARRAY_AGG(x)", ""),
    (&["COLLECT_SET"], "ARRAY_AGG(DISTINCT x)", ""),
    (&["MEAN", "AVERAGE"], "AVG(CAST(x AS DOUBLE))", ""),
    (&["STD", "STDEV"], "STDDEV(CAST(x AS DOUBLE))", ""),
    (&["VAR"], "VARIANCE(CAST(x AS DOUBLE))", ""),
    (&["MEDIAN"], "PERCENTILE(x, 0.5)", ""),
    (&["PERCENTILE_CONT", "QUANTILE_CONT", "QUANTILE", "APPROX_QUANTILE", "APPROX_PERCENTILE"], "PERCENTILE(x, 0.9)", ""),
    (&["COUNT_IF", "COUNTIF"], "COUNT(*) FILTER (WHERE x > 0)", ""),
    (&["BOOL_AND", "EVERY"], "MIN(x > 0)", ""),
    (&["BOOL_OR"], "MAX(x > 0)", ""),
    (&["ANY_VALUE", "ARBITRARY"], "FIRST_VALUE(x)", ""),
];

/// The error for a function of another dialect; `None` for any other name. `name` is in upper case.
pub(crate) fn foreign_function(name: &str) -> Option<FunctionError> {
    equivalent(name).map(|_| unknown_function(name))
}

/// The error for an unknown function. `name` is in upper case.
pub fn unknown_function(name: &str) -> FunctionError {
    FunctionError::NotFound { signature: name.to_owned(), advice: advice(name) }
}

/// The suggestion to append to the error message for an unknown function. Empty if there is none.
pub(super) fn advice(name: &str) -> String {
    if let Some((replacement, remark)) = equivalent(name) {
        let comma = if remark.is_empty() { "" } else { ", " };
        return format!("; in Flink SQL, use {replacement}{comma}{remark}");
    }
    let suggestion = nearest(name, built_in_names(), (name.chars().count() / 3).min(2));
    suggestion
        .filter(|suggestion| *suggestion != name)
        .map_or_else(String::new, |suggestion| format!("; did you mean {suggestion}?"))
}

fn equivalent(name: &str) -> Option<(&'static str, &'static str)> {
    let found = EQUIVALENTS.iter().find(|(names, ..)| names.contains(&name));
    found.map(|(_, replacement, remark)| (*replacement, *remark))
}

fn built_in_names() -> impl Iterator<Item = &'static str> {
    let aggregates = AGGREGATES.iter().flat_map(|aggregate| aggregate.names).copied();
    named().map(|function| function.name).chain(aggregates).filter(|name| !name.starts_with('$'))
}
