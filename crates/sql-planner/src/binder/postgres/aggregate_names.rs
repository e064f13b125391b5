//! Recognizes PostgreSQL's aggregate and window functions by name, before and after they are rewritten.

use sqlparser::ast::Function;

/// The schema that qualifies a PostgreSQL aggregate or window call until it is rewritten to Flink's
/// functions.
pub(super) const SCHEMA: &str = "pg_catalog";

/// The aggregates that skip NULL arguments and do not depend on an order.
const SIMPLE_AGGREGATES: &str =
    "count sum avg min max bool_and bool_or every stddev stddev_pop stddev_samp variance var_pop var_samp";
const ORDERED_AGGREGATES: &str =
    "array_agg string_agg json_agg jsonb_agg percentile_cont percentile_disc mode";
/// The aggregates of two numbers, which skip a row in which either is NULL.
pub(super) const REGRESSION_AGGREGATES: &str = "corr covar_pop covar_samp regr_avgx regr_avgy regr_count regr_intercept \
    regr_r2 regr_slope regr_sxx regr_sxy regr_syy";
pub(super) const BITWISE_AGGREGATES: &str = "bit_and bit_or bit_xor";
/// The window functions that can also be used as hypothetical-set aggregates.
pub(super) const HYPOTHETICAL_AGGREGATES: &str = "rank dense_rank percent_rank cume_dist";
/// The window functions that have no frame.
pub(super) const RANKING_FUNCTIONS: &str = "row_number rank dense_rank percent_rank cume_dist ntile lag lead";
const POSITIONAL_FUNCTIONS: &str = "first_value last_value nth_value";

pub(super) fn is_one_of(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

/// Whether [`super::aggregates`] implements a function.
pub(super) fn is_implemented(name: &str, function: &Function) -> bool {
    let is_window_function = is_one_of(RANKING_FUNCTIONS, name) || is_one_of(POSITIONAL_FUNCTIONS, name);
    skips_nulls(name)
        || is_one_of(ORDERED_AGGREGATES, name)
        || function.over.is_some() && is_window_function
        || is_hypothetical(name, function)
}

/// Whether an aggregate ignores the rows whose first argument is NULL.
pub(super) fn skips_nulls(name: &str) -> bool {
    [SIMPLE_AGGREGATES, REGRESSION_AGGREGATES, BITWISE_AGGREGATES].iter().any(|names| is_one_of(names, name))
}

pub(super) fn is_hypothetical(name: &str, function: &Function) -> bool {
    function.over.is_none() && !function.within_group.is_empty() && is_one_of(HYPOTHETICAL_AGGREGATES, name)
}

/// The function name of a [`SCHEMA`]-qualified call that has not been rewritten to Flink's functions yet.
pub(super) fn pending_name(function: &Function) -> Option<&str> {
    let [schema, name] = &function.name.0[..] else { return None };
    let name = &*name.as_ident()?.value;
    (schema.as_ident()?.value == SCHEMA && is_implemented(name, function)).then_some(name)
}

/// Whether a call is a PostgreSQL aggregate that has not been rewritten to Flink's functions yet.
pub(in crate::binder) fn is_aggregate(function: &Function) -> bool {
    function.over.is_none() && pending_name(function).is_some()
}

/// The name prefix of a call that has been rewritten to a built-in aggregate.
pub(super) const BUILT_IN_PREFIX: &str = "$postgres_";

/// The SQL name of a call that has been rewritten to a built-in aggregate.
pub(in crate::binder) fn built_in_name(function: &Function) -> Option<&str> {
    function.name.0.first()?.as_ident()?.value.strip_prefix(BUILT_IN_PREFIX)
}
