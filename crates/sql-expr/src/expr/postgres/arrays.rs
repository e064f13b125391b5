//! PostgreSQL's array functions, and the final steps of aggregates that collect their group in an array.
//!
//! Arrays have one dimension, whose first subscript is 1.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, DynComparator, ListArray, UInt32Array, make_comparator,
};
use arrow::compute::SortOptions;
use arrow::error::ArrowError;
use streamkeeper_types::schema::TypeKind;

use super::interval::Interval;
use super::kernel::{Input, Numeric, Output, Result, element_type, fail, or_budget_error};
use super::output::for_each_text;
use super::table::{
    BOOLEAN, FIRST_ARGUMENT_TYPE, INTEGER, INTERVAL, Overload, ResultTypeRule, TEXT, overload,
};
use super::types::{PgType, array_of, decimal, kind_of, max_digits};
use crate::expr::eval::Args;
use crate::expr::functions::lists::{ListArg, gather, pick_element};
use crate::expr::{ScalarExpr, budget, float_keys};

/// The memory that an element of `generate_series` takes while the array is built.
pub(super) const SERIES_ELEMENT_BYTES: usize = 32;

const ELEMENT_TYPE: ResultTypeRule = ResultTypeRule::Derived(|args| element_kind(kind_of(&args[0])));

pub(super) const TABLE: &[Overload] = &[
    overload("cardinality", "R", INTEGER, strict!(|a, list: ElementRange| list.0.len() as i64)),
    overload(
        "array_length",
        "RI",
        INTEGER,
        strict!(|a, list: ElementRange, dimension: i64| (dimension == 1 && !list.0.is_empty())
            .then_some(list.0.len() as i64)),
    ),
    overload("array_to_string", "RS", TEXT, |a| join(a, false)),
    overload("$string_agg", "RS", TEXT, |a| join(a, true)),
    overload("$string_agg_pairs", "R", TEXT, join_pairs),
    overload("$element", "RI", ELEMENT_TYPE, |a| {
        let lists = ListArg::new(a, 0);
        let positions = super::kernel::Column::<i64>::read(a.values.get(1))?;
        let skipped = |row| usize::try_from(positions.get(row)?.checked_sub(1)?).ok();
        pick_element(a, lists.values(), |row| {
            Ok(lists.get(row).zip(skipped(row)).and_then(|(mut rows, n)| rows.nth(n)))
        })
    }),
    overload("$slice", "RII", FIRST_ARGUMENT_TYPE, slice),
    overload("array_cat", "RR", FIRST_ARGUMENT_TYPE, concatenate),
    overload("$position", "RA", INTEGER, position),
    overload("$remove", "RA", FIRST_ARGUMENT_TYPE, remove),
    overload("$quantified", "RASB", BOOLEAN, quantified_comparison),
    overload(
        "$sorted",
        "RS",
        ResultTypeRule::Derived(|args| array_of(first_field_kind(args))),
        sort_by_fields,
    ),
    overload("$percentile_disc", "RD", ELEMENT_TYPE, percentile_disc),
    overload("$percentile_cont", "RD", INTERVAL, percentile_cont),
    overload("$distinct_intervals", "R", FIRST_ARGUMENT_TYPE, distinct_intervals),
    overload("$mode", "R", ELEMENT_TYPE, mode),
    overload(
        "$series.integer",
        "III",
        ResultTypeRule::Derived(|args| {
            array_of(args.iter().map(PgType::of_expr).fold(PgType::Integer, PgType::max).kind())
        }),
        series,
    )
    .defaults(&["1"]),
    overload(
        "$series.numeric",
        "NNN",
        ResultTypeRule::Derived(|args| {
            let [start, stop, step] = [0, 1, 2].map(|at| max_digits(&args[at]));
            array_of(decimal(start.0.max(stop.0) + 1, start.1.max(step.1)))
        }),
        series,
    )
    .defaults(&["1"]),
];

/// The range of one array's elements in the column's child array.
#[derive(Clone)]
struct ElementRange(Range<usize>);

impl Input<'_> for ElementRange {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        Ok(ranges(array.as_list()).into_iter().map(|rows| rows.map(Self)).collect())
    }
}

pub(super) fn ranges(lists: &ListArray) -> Vec<Option<Range<usize>>> {
    let offsets = lists.value_offsets();
    (0..lists.len())
        .map(|row| lists.is_valid(row).then(|| offsets[row] as usize..offsets[row + 1] as usize))
        .collect()
}

pub(super) fn take_rows(values: &ArrayRef, rows: impl Iterator<Item = usize>) -> Result<ArrayRef> {
    Ok(crate::gather::take(values, &UInt32Array::from_iter_values(rows.map(|row| row as u32)))?)
}

fn element_kind(array: &TypeKind) -> TypeKind {
    if let TypeKind::Array(element) = array { element.kind.clone() } else { TypeKind::Null }
}

fn first_field_kind(args: &[ScalarExpr]) -> TypeKind {
    match element_kind(kind_of(&args[0])) {
        TypeKind::Row(fields) if !fields.is_empty() => fields[0].data_type.kind.clone(),
        _ => TypeKind::Null,
    }
}

/// Joins the non-NULL elements. `string_agg` returns NULL if there are none, and treats a NULL separator as
/// empty.
fn join(args: &Args<'_>, is_aggregate: bool) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let separators = args.str(1);
    let mut bytes = 0usize;
    let eval_row = |row| {
        let separator = separators.get(row).or(is_aggregate.then_some(""));
        let (Some(rows), Some(separator)) = (lists.get(row), separator) else { return Ok(None) };

        bytes = bytes.saturating_add(rows.len().saturating_mul(separator.len()));
        budget::require(bytes)?;

        let elements = lists.values().slice(rows.start, rows.len());
        let mut joined = String::new();
        let mut is_first = true;
        for_each_text(&elements, element_type(&args.types[0])?, args.ctx.time_zone, |element| {
            let Some(text) = element else { return Ok(()) };
            if !std::mem::take(&mut is_first) {
                or_budget_error(budget::push(&mut joined, separator))?;
            }
            or_budget_error(budget::push(&mut joined, text))
        })?;
        Ok((!is_aggregate || !is_first).then_some(joined))
    };
    String::finish((0..args.rows).map(eval_row).collect::<Result<_>>()?, args.data_type)
}

/// `string_agg` over rows that each hold a value and the separator before that value.
fn join_pairs(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let Some([values, separators]) = lists.values().as_struct_opt().map(|rows| rows.columns()) else {
        return fail("expected an array of pairs");
    };
    let values = <&str>::read(values)?;
    let separators = <&str>::read(separators)?;

    let eval_row = |row| {
        let mut joined: Option<String> = None;
        for at in lists.get(row).into_iter().flatten() {
            let Some(value) = values[at] else { continue };
            let separator = if joined.is_some() { separators[at].unwrap_or_default() } else { "" };
            let joined = joined.get_or_insert_default();
            or_budget_error(budget::push(joined, separator).and_then(|()| budget::push(joined, value)))?;
        }
        Ok(joined)
    };
    String::finish((0..args.rows).map(eval_row).collect::<Result<_>>()?, args.data_type)
}

fn slice(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let [from, to] = [1, 2].map(|at| super::kernel::Column::<i64>::read(args.values.get(at)));
    let from = from?;
    let to = to?;
    gather(args, &[lists.values().as_ref()], |row, out| {
        Ok(lists.get(row).zip(from.get(row).zip(to.get(row))).map(|(rows, (from, to))| {
            out.extend(rows.take(to.max(0) as usize).skip(from.max(1) as usize - 1).map(|at| (0, at)));
        }))
    })
}

/// Concatenates two arrays. A NULL array counts as empty, unless both are NULL.
fn concatenate(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = [ListArg::new(args, 0), ListArg::new(args, 1)];
    gather(args, &[lists[0].values().as_ref(), lists[1].values().as_ref()], |row, out| {
        for (source, list) in lists.iter().enumerate() {
            out.extend(list.get(row).into_iter().flatten().map(|at| (source, at)));
        }
        Ok(lists.iter().any(|list| list.get(row).is_some()).then_some(()))
    })
}

/// Returns a comparator of the values of two columns, for which `-0` equals `0`.
pub(super) fn value_comparator(
    args: &Args<'_>,
    left: &ArrayRef,
    right: &ArrayRef,
    options: SortOptions,
) -> std::result::Result<DynComparator, ArrowError> {
    if args.ctx.legacy.has_signed_zero_keys {
        return make_comparator(left, right, options);
    }
    make_comparator(&float_keys::normalize(left)?, &float_keys::normalize(right)?, options)
}

/// Returns a comparator of an array element (by index) and the second argument (by row). NULLs are equal.
fn element_comparator(
    args: &Args<'_>,
    elements: &ArrayRef,
) -> Result<impl Fn(usize, usize) -> Ordering + use<>> {
    let values = args.values[1].array();
    let compare = value_comparator(args, elements, values, SortOptions::default())?;
    let last = values.len().saturating_sub(1);
    Ok(move |element, row: usize| compare(element, row.min(last)))
}

fn position(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let compare = element_comparator(args, lists.values())?;
    let eval_row = |row| Some(lists.get(row)?.position(|at| compare(at, row).is_eq())? as i64 + 1);
    i64::finish((0..args.rows).map(eval_row).collect(), args.data_type)
}

fn remove(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let compare = element_comparator(args, lists.values())?;
    gather(args, &[lists.values().as_ref()], |row, out| {
        Ok(lists
            .get(row)
            .map(|rows| out.extend(rows.filter(|at| compare(*at, row).is_ne()).map(|at| (0, at)))))
    })
}

/// `value operator ANY (array)`, or `ALL` if the last argument is true.
fn quantified_comparison(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let values = args.any(1);
    let compare = element_comparator(args, lists.values())?;
    let operator = args.str(2).get(0).unwrap_or_default();
    let is_all = args.bool(3).get(0) == Some(true);
    let holds = |element: usize, row: usize| {
        values.index(row)?;
        if !lists.values().is_valid(element) {
            return None;
        }
        Some(operator.contains(match compare(element, row) {
            Ordering::Less => '>',
            Ordering::Equal => '=',
            Ordering::Greater => '<',
        }))
    };
    let eval_row = |row| {
        let mut result = Some(is_all);
        for element in lists.get(row)? {
            match holds(element, row) {
                Some(holds) if holds != is_all => return Some(holds),
                Some(_) => {}
                None => result = None,
            }
        }
        result
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<BooleanArray>()))
}

/// Sorts an array of rows by all fields but the first, and returns the first fields. The second argument has
/// a letter per sort field: `a` or `d` for the direction, in upper case if NULLs come first.
fn sort_by_fields(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let Some((values, keys)) = lists.values().as_struct_opt().and_then(|rows| rows.columns().split_first())
    else {
        return fail("expected an array of rows");
    };
    let comparator = |(key, letter): (&ArrayRef, char)| {
        let options =
            SortOptions { descending: letter.eq_ignore_ascii_case(&'d'), nulls_first: letter.is_uppercase() };
        value_comparator(args, key, key, options)
    };
    let letters = args.str(1).get(0).unwrap_or_default().chars();
    let comparators = keys.iter().zip(letters).map(comparator).collect::<std::result::Result<Vec<_>, _>>()?;
    gather(args, &[values.as_ref()], |row, out| {
        let (Some(rows), start) = (lists.get(row), out.len()) else { return Ok(None) };
        or_budget_error(budget::poll(rows.len()))?;
        // Count these elements twice, because the sort also needs a buffer.
        budget::require((start + 2 * rows.len()) * size_of::<(usize, usize)>())?;
        out.extend(rows.map(|at| (0, at)));
        out[start..].sort_by(|x, y| {
            comparators
                .iter()
                .map(|compare| compare(x.1, y.1))
                .find(|order| order.is_ne())
                .unwrap_or(Ordering::Equal)
        });
        Ok(Some(()))
    })
}

/// The range of the non-NULL elements of a sorted array, if there are any.
fn non_null_range(lists: &ListArg<'_>, row: usize) -> Option<Range<usize>> {
    let rows = lists.get(row)?;
    let values = lists.values();
    Some(rows.clone().find(|at| values.is_valid(*at))?..rows.rev().find(|at| values.is_valid(*at))? + 1)
}

fn fractions(args: &Args<'_>) -> Result<super::kernel::Column<f64>> {
    match f64::read(args.values[1].array())?.into_iter().flatten().find(|value| !(0.0..=1.0).contains(value))
    {
        Some(wrong) => fail(format!("percentile value {wrong} is not between 0 and 1")),
        None => super::kernel::Column::read(args.values.get(1)),
    }
}

fn percentile_disc(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let fractions = fractions(args)?;
    pick_element(args, lists.values(), |row| {
        let position = |(rows, fraction): (Range<usize>, f64)| {
            rows.start + ((fraction * rows.len() as f64).ceil() as usize).saturating_sub(1)
        };
        Ok(non_null_range(&lists, row).zip(fractions.get(row)).map(position))
    })
}

/// `percentile_cont` for intervals. Numbers use the accumulator of Flink's PERCENTILE.
fn percentile_cont(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let fractions = fractions(args)?;
    let values = Interval::read(lists.values())?;
    let eval_row = |row| {
        let Some((rows, fraction)) = non_null_range(&lists, row).zip(fractions.get(row)) else {
            return Ok(None);
        };
        let position = fraction * (rows.len() - 1) as f64;
        let [low, high] = [position.floor(), position.ceil()]
            .map(|at| values[rows.start + at as usize].unwrap_or_default());
        high.plus(low.negated()?)?.scaled(|part| part * position.fract())?.plus(low).map(Some)
    };
    Interval::finish((0..args.rows).map(eval_row).collect::<Result<_>>()?, args.data_type)
}

/// Removes adjacent duplicates from a sorted array of intervals.
fn distinct_intervals(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let values = Interval::read(lists.values())?;
    let length = |at: usize| values[at].map(Interval::length);
    gather(args, &[lists.values().as_ref()], |row, out| {
        let Some(rows) = lists.get(row) else { return Ok(None) };
        let first = rows.start;
        out.extend(rows.filter(|at| *at == first || length(*at) != length(at - 1)).map(|at| (0, at)));
        Ok(Some(()))
    })
}

/// `mode`: the most frequent element of a sorted array. The first one wins a tie.
fn mode(args: &Args<'_>) -> Result<ArrayRef> {
    let lists = ListArg::new(args, 0);
    let compare = make_comparator(lists.values(), lists.values(), SortOptions::default())?;
    pick_element(args, lists.values(), |row| {
        let rows = non_null_range(&lists, row).unwrap_or_default();
        budget::require(rows.len() * size_of::<usize>())?;
        let rows: Vec<usize> = rows.collect();
        let runs = rows.chunk_by(|x, y| compare(*x, *y).is_eq());
        Ok(runs.min_by_key(|run| std::cmp::Reverse(run.len())).map(|run| run[0]))
    })
}

fn series(a: &Args<'_>) -> Result<ArrayRef> {
    let mut elements = 0usize;
    strict!(|a, start: Numeric, stop: Numeric, step: Numeric| {
        let scale = start.scale.max(stop.scale).max(step.scale);
        let (start, stop, step) =
            (start.rescaled(scale)?.unscaled, stop.rescaled(scale)?.unscaled, step.rescaled(scale)?.unscaled);
        if step == 0 {
            return fail("step size cannot equal zero");
        }
        let distance = stop.saturating_sub(start).saturating_mul(step.signum());
        let count = if distance < 0 {
            0
        } else {
            usize::try_from(distance / step.abs()).map_or(usize::MAX, |n| n.saturating_add(1))
        };
        elements = elements.saturating_add(count);
        budget::require(elements.saturating_mul(SERIES_ELEMENT_BYTES))?;
        (0..count).map(|n| Numeric::new(start + n as i128 * step, scale)).collect::<Vec<_>>()
    })(a)
}
