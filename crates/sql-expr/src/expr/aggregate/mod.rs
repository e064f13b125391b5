//! The aggregate functions: their names, descriptions and result types.
//!
//! A new function needs a variant of [`AggregateFunction`], an entry in [`TABLE`], and an accumulator in
//! `operators::aggregate`.

pub mod postgres;
mod types;

use streamkeeper_types::schema::{DataType, TypeKind};

use self::AggregateFunction as F;
use self::postgres::PostgresAggregate;
use self::types::{
    argument_type, array_agg_type, avg_type, bitmap_build_type, bitmap_combine_type, collect_type,
    count_type, lag_lead_type, ntile_type, ordered_type, percentile_type, relative_rank_type,
    sample_statistic_type, string_agg_type, sum_type, sum0_type,
};

/// The aggregate functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AggregateFunction {
    /// `COUNT(*)` (no argument) and `COUNT(x)`.
    Count,
    /// `SUM`, which is NULL for empty input.
    Sum,
    /// `$SUM0`, a sum that is 0 for empty input.
    Sum0,
    /// `AVG`. The result has the argument's type for integers (truncated) and floats, and is DECIMAL(38,
    /// max(6, s)) for decimals.
    Avg,
    /// `MIN`.
    Min,
    /// `MAX`.
    Max,
    /// `FIRST_VALUE`, NULLs ignored.
    FirstValue,
    /// `LAST_VALUE`, NULLs ignored.
    LastValue,
    /// `LISTAGG(x)`, `LISTAGG(x, separator)`.
    ListAgg,
    /// `STDDEV_POP`.
    StddevPop,
    /// `STDDEV_SAMP`, `STDDEV`.
    StddevSamp,
    /// `VAR_POP`.
    VarPop,
    /// `VAR_SAMP`, `VARIANCE`.
    VarSamp,
    /// `COLLECT`: a MULTISET.
    Collect,
    /// `ARRAY_AGG`.
    ArrayAgg,
    /// `JSON_ARRAYAGG`, whose arguments are already serialized as JSON.
    JsonArrayAgg,
    /// `JSON_OBJECTAGG`, whose arguments are already serialized as `"key":value`.
    JsonObjectAgg,
    /// `PERCENTILE(x, fraction)`, `PERCENTILE(x, ARRAY[fraction, …], frequency)`.
    Percentile,
    /// `BITMAP_BUILD_AGG`.
    BitmapBuild,
    /// `BITMAP_BUILD_CARDINALITY_AGG`.
    BitmapBuildCardinality,
    /// `BITMAP_AND_AGG`.
    BitmapAnd,
    /// `BITMAP_AND_CARDINALITY_AGG`.
    BitmapAndCardinality,
    /// `BITMAP_OR_AGG`.
    BitmapOr,
    /// `BITMAP_OR_CARDINALITY_AGG`.
    BitmapOrCardinality,
    /// `BITMAP_XOR_AGG`.
    BitmapXor,
    /// `BITMAP_XOR_CARDINALITY_AGG`.
    BitmapXorCardinality,
    /// `SINGLE_VALUE`, which fails if there is more than one row.
    SingleValue,
    /// `ROW_NUMBER`.
    RowNumber,
    /// `RANK`.
    Rank,
    /// `DENSE_RANK`.
    DenseRank,
    /// `LAG(x, offset, default)`.
    Lag,
    /// `LEAD(x, offset, default)`.
    Lead,
    /// `NTILE(n)`.
    Ntile,
    /// `PERCENT_RANK`.
    PercentRank,
    /// `CUME_DIST`.
    CumeDist,
    /// A function that only the PostgreSQL dialect has. It has no entry in [`TABLE`].
    Postgres(PostgresAggregate),
}

/// An entry of [`TABLE`]: the names, description and type rule of an aggregate function.
pub struct Aggregate {
    /// The function that this entry describes.
    pub function: F,
    /// The function's SQL names. Plans and error messages use the first.
    pub names: &'static [&'static str],
    /// A human-readable description of the result.
    pub about: &'static str,
    /// Derives the result type from the argument type. Returns `None` for an unsupported type.
    pub result: fn(&DataType) -> Option<DataType>,
    /// Whether the function depends on the row's position in a window, and so requires OVER.
    pub needs_over: bool,
}

const fn aggregate_entry(
    function: F,
    names: &'static [&'static str],
    about: &'static str,
    result: fn(&DataType) -> Option<DataType>,
) -> Aggregate {
    Aggregate { function, names, about, result, needs_over: false }
}

/// The table entry of a function that requires an OVER clause.
const fn window_entry(
    function: F,
    names: &'static [&'static str],
    about: &'static str,
    result: fn(&DataType) -> Option<DataType>,
) -> Aggregate {
    Aggregate { function, names, about, result, needs_over: true }
}

pub const TABLE: &[Aggregate] = &[
    aggregate_entry(F::Count, &["COUNT"], "the number of rows, or of non-NULL values", count_type),
    aggregate_entry(F::Sum, &["SUM"], "the sum", sum_type),
    aggregate_entry(F::Sum0, &["$SUM0"], "the sum; 0 if there are no values", sum0_type),
    aggregate_entry(F::Avg, &["AVG"], "the mean; an integer for integer input", avg_type),
    aggregate_entry(F::Min, &["MIN"], "the least value", ordered_type),
    aggregate_entry(F::Max, &["MAX"], "the greatest value", ordered_type),
    aggregate_entry(F::FirstValue, &["FIRST_VALUE"], "the first value that is not NULL", argument_type),
    aggregate_entry(F::LastValue, &["LAST_VALUE"], "the last value that is not NULL", argument_type),
    aggregate_entry(F::ListAgg, &["LISTAGG"], "the strings concatenated with a separator", string_agg_type),
    aggregate_entry(F::StddevPop, &["STDDEV_POP"], "the population standard deviation", avg_type),
    aggregate_entry(
        F::StddevSamp,
        &["STDDEV_SAMP", "STDDEV"],
        "the sample standard deviation",
        sample_statistic_type,
    ),
    aggregate_entry(F::VarPop, &["VAR_POP"], "the population variance", avg_type),
    aggregate_entry(F::VarSamp, &["VAR_SAMP", "VARIANCE"], "the sample variance", sample_statistic_type),
    aggregate_entry(F::Collect, &["COLLECT"], "the values as a multiset", collect_type),
    aggregate_entry(F::ArrayAgg, &["ARRAY_AGG"], "the values as an array, including NULLs", array_agg_type),
    aggregate_entry(F::JsonArrayAgg, &["JSON_ARRAYAGG"], "the values as a JSON array", string_agg_type),
    aggregate_entry(
        F::JsonObjectAgg,
        &["JSON_OBJECTAGG"],
        "the keys and values as a JSON object",
        string_agg_type,
    ),
    aggregate_entry(F::Percentile, &["PERCENTILE"], "the value at the given percentile", percentile_type),
    aggregate_entry(F::BitmapBuild, &["BITMAP_BUILD_AGG"], "the numbers as a bitmap", bitmap_build_type),
    aggregate_entry(
        F::BitmapBuildCardinality,
        &["BITMAP_BUILD_CARDINALITY_AGG"],
        "the number of distinct integers",
        bitmap_build_type,
    ),
    aggregate_entry(F::BitmapAnd, &["BITMAP_AND_AGG"], "the numbers in all bitmaps", bitmap_combine_type),
    aggregate_entry(
        F::BitmapAndCardinality,
        &["BITMAP_AND_CARDINALITY_AGG"],
        "the cardinality of the intersection of the bitmaps",
        bitmap_combine_type,
    ),
    aggregate_entry(F::BitmapOr, &["BITMAP_OR_AGG"], "the numbers in any bitmap", bitmap_combine_type),
    aggregate_entry(
        F::BitmapOrCardinality,
        &["BITMAP_OR_CARDINALITY_AGG"],
        "the cardinality of the union of the bitmaps",
        bitmap_combine_type,
    ),
    aggregate_entry(
        F::BitmapXor,
        &["BITMAP_XOR_AGG"],
        "the numbers that occur in an odd number of bitmaps",
        bitmap_combine_type,
    ),
    aggregate_entry(
        F::BitmapXorCardinality,
        &["BITMAP_XOR_CARDINALITY_AGG"],
        "the cardinality of the XOR of the bitmaps",
        bitmap_combine_type,
    ),
    aggregate_entry(
        F::SingleValue,
        &["SINGLE_VALUE"],
        "the only value; an error if there are several rows",
        argument_type,
    ),
    window_entry(F::RowNumber, &["ROW_NUMBER"], "the 1-based number of the row", count_type),
    window_entry(F::Rank, &["RANK"], "the rank of the row, with gaps after ties", count_type),
    window_entry(F::DenseRank, &["DENSE_RANK"], "the rank of the row, without gaps", count_type),
    window_entry(F::Lag, &["LAG"], "the value of a preceding row", lag_lead_type),
    window_entry(F::Lead, &["LEAD"], "the value of a following row", lag_lead_type),
    window_entry(F::Ntile, &["NTILE"], "the row's bucket number among n equal buckets", ntile_type),
    window_entry(
        F::PercentRank,
        &["PERCENT_RANK"],
        "the relative rank: the fraction of the other rows that precede the row",
        relative_rank_type,
    ),
    window_entry(
        F::CumeDist,
        &["CUME_DIST"],
        "the cumulative distribution: the fraction of rows that precede or tie with the row",
        relative_rank_type,
    ),
];

impl Aggregate {
    /// The human-readable signature, such as `SUM(number)`. `name` is one of the function's names.
    pub fn usage(&self, name: &str) -> String {
        let arguments = match self.function {
            F::Count => "* | any",
            F::Sum | F::Sum0 | F::Avg | F::StddevPop | F::StddevSamp | F::VarPop | F::VarSamp => "number",
            F::ListAgg => "STRING [, separator]",
            F::JsonArrayAgg => "value [NULL | ABSENT ON NULL]",
            F::JsonObjectAgg => "[KEY] key VALUE value [NULL | ABSENT ON NULL]",
            F::Percentile => "number, fraction [, frequency]",
            F::BitmapBuild | F::BitmapBuildCardinality => "INT",
            F::BitmapAnd
            | F::BitmapAndCardinality
            | F::BitmapOr
            | F::BitmapOrCardinality
            | F::BitmapXor
            | F::BitmapXorCardinality => "BITMAP",
            F::RowNumber | F::Rank | F::DenseRank | F::PercentRank | F::CumeDist => "",
            F::Lag | F::Lead => "any [, offset [, default]]",
            F::Ntile => "buckets",
            _ => "any",
        };
        format!("{name}({arguments}){}", if self.needs_over { " OVER (…)" } else { "" })
    }
}

/// Looks up an aggregate function by its upper-case name.
pub fn aggregate(name: &str) -> Option<&'static Aggregate> {
    TABLE.iter().find(|aggregate| aggregate.names.contains(&name))
}

impl F {
    /// The function's entry in [`TABLE`].
    fn table_entry(self) -> &'static Aggregate {
        TABLE
            .iter()
            .find(|row| row.function == self)
            .expect("every function of Flink SQL has a table entry; a test checks this")
    }

    /// The function's name in SQL.
    pub fn sql_name(self) -> &'static str {
        match self {
            Self::Postgres(function) => function.name(),
            _ => self.table_entry().names[0],
        }
    }

    /// The function's name in the fingerprints of stored state. These texts never change.
    pub fn stored_name(self) -> &'static str {
        match self {
            Self::Count => "Count",
            Self::Sum => "Sum",
            Self::Sum0 => "Sum0",
            Self::Avg => "Avg",
            Self::Min => "Min",
            Self::Max => "Max",
            Self::FirstValue => "FirstValue",
            Self::LastValue => "LastValue",
            Self::ListAgg => "ListAgg",
            Self::StddevPop => "StddevPop",
            Self::StddevSamp => "StddevSamp",
            Self::VarPop => "VarPop",
            Self::VarSamp => "VarSamp",
            Self::Collect => "Collect",
            // The origin of a call distinguishes these functions.
            Self::ArrayAgg | Self::Postgres(_) => "ArrayAgg",
            Self::JsonArrayAgg => "JsonArrayAgg",
            Self::JsonObjectAgg => "JsonObjectAgg",
            Self::Percentile => "Percentile",
            Self::BitmapBuild => "BitmapBuild",
            Self::BitmapBuildCardinality => "BitmapBuildCardinality",
            Self::BitmapAnd => "BitmapAnd",
            Self::BitmapAndCardinality => "BitmapAndCardinality",
            Self::BitmapOr => "BitmapOr",
            Self::BitmapOrCardinality => "BitmapOrCardinality",
            Self::BitmapXor => "BitmapXor",
            Self::BitmapXorCardinality => "BitmapXorCardinality",
            Self::SingleValue => "SingleValue",
            Self::RowNumber => "RowNumber",
            Self::Rank => "Rank",
            Self::DenseRank => "DenseRank",
            Self::Lag => "Lag",
            Self::Lead => "Lead",
            Self::Ntile => "Ntile",
            Self::PercentRank => "PercentRank",
            Self::CumeDist => "CumeDist",
        }
    }

    /// The result type for these argument types. A NOT NULL result becomes nullable with FILTER and in an
    /// aggregation without keys, except for COUNT.
    ///
    /// # Errors
    /// When the arguments are not supported. The message names the function and the argument's type.
    pub fn return_type(self, args: &[DataType], distinct: bool) -> Result<DataType, String> {
        let name = self.sql_name();
        let arg =
            match (self, args) {
                (Self::Postgres(_), [arg, ..]) => return Ok(arg.clone().with_nullable(true)),
                (Self::Count, []) if distinct => {
                    return Err("COUNT(DISTINCT *) is not valid; name a column".to_owned());
                }
                (Self::Count | Self::RowNumber | Self::Rank | Self::DenseRank, []) => {
                    return Ok(DataType::from(TypeKind::BigInt).not_null());
                }
                (Self::PercentRank | Self::CumeDist, []) => {
                    return Ok(DataType::from(TypeKind::Double).not_null());
                }
                (Self::RowNumber | Self::Rank | Self::DenseRank | Self::PercentRank | Self::CumeDist, _) => {
                    return Err(format!("{name} takes no argument"));
                }
                (Self::Lag | Self::Lead, [arg, ..]) if args.len() <= 3 => arg,
                (Self::Percentile, [arg, fractions, ..]) if args.len() <= 3 => {
                    let has_fraction_array = matches!(fractions.kind, TypeKind::Array(_));
                    return percentile_type(arg)
                        .map(|scalar| {
                            if has_fraction_array { TypeKind::Array(Box::new(scalar)).into() } else { scalar }
                        })
                        .ok_or_else(|| format!("{name} does not take an argument of type {}", arg.kind));
                }
                (Self::BitmapBuild | Self::BitmapAnd | Self::BitmapOr | Self::BitmapXor, [arg])
                    if (self.table_entry().result)(arg).is_some() =>
                {
                    return Ok(TypeKind::Bitmap.into());
                }
                (_, [arg]) => arg,
                (Self::ListAgg, [arg, separator]) if string_agg_type(separator).is_some() => arg,
                (Self::ListAgg, _) => {
                    return Err("LISTAGG takes a STRING and a STRING literal separator".to_owned());
                }
                _ => return Err(format!("{name} takes one argument, not {}", args.len())),
            };
        let result = (self.table_entry().result)(arg);
        result.ok_or_else(|| format!("{name} does not take an argument of type {}", arg.kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The variant declared after `function`. The match is exhaustive, so a new variant must be added here.
    fn next_variant(function: F) -> Option<F> {
        match function {
            F::Count => Some(F::Sum),
            F::Sum => Some(F::Sum0),
            F::Sum0 => Some(F::Avg),
            F::Avg => Some(F::Min),
            F::Min => Some(F::Max),
            F::Max => Some(F::FirstValue),
            F::FirstValue => Some(F::LastValue),
            F::LastValue => Some(F::ListAgg),
            F::ListAgg => Some(F::StddevPop),
            F::StddevPop => Some(F::StddevSamp),
            F::StddevSamp => Some(F::VarPop),
            F::VarPop => Some(F::VarSamp),
            F::VarSamp => Some(F::Collect),
            F::Collect => Some(F::ArrayAgg),
            F::ArrayAgg => Some(F::JsonArrayAgg),
            F::JsonArrayAgg => Some(F::JsonObjectAgg),
            F::JsonObjectAgg => Some(F::Percentile),
            F::Percentile => Some(F::BitmapBuild),
            F::BitmapBuild => Some(F::BitmapBuildCardinality),
            F::BitmapBuildCardinality => Some(F::BitmapAnd),
            F::BitmapAnd => Some(F::BitmapAndCardinality),
            F::BitmapAndCardinality => Some(F::BitmapOr),
            F::BitmapOr => Some(F::BitmapOrCardinality),
            F::BitmapOrCardinality => Some(F::BitmapXor),
            F::BitmapXor => Some(F::BitmapXorCardinality),
            F::BitmapXorCardinality => Some(F::SingleValue),
            F::SingleValue => Some(F::RowNumber),
            F::RowNumber => Some(F::Rank),
            F::Rank => Some(F::DenseRank),
            F::DenseRank => Some(F::Lag),
            F::Lag => Some(F::Lead),
            F::Lead => Some(F::Ntile),
            F::Ntile => Some(F::PercentRank),
            F::PercentRank => Some(F::CumeDist),
            F::CumeDist | F::Postgres(_) => None,
        }
    }

    #[test]
    fn every_function_has_a_table_entry() {
        let all: Vec<F> = std::iter::successors(Some(F::Count), |function| next_variant(*function)).collect();
        assert_eq!(all, TABLE.iter().map(|row| row.function).collect::<Vec<_>>());
    }
}
