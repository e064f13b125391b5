//! Creates the accumulator of each aggregate function.

use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::expr::aggregate::postgres::PostgresAggregate;
use streamkeeper_sql_expr::expr::failed_results::TOLERANT_ORIGIN_PREFIX;
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_types::schema::DataType;

use super::bits::BitsAccumulator;
use super::exact_float::{EXACT_ORIGIN_PREFIX, ExactFloatAccumulator};
use super::ordered_set::{OrderedSetAccumulator, OrderedSetFunction};
use super::regression::RegressionAccumulator;
use super::sliding_min_max::SlidingMinMax;
use super::tolerant_udf::TolerantUdfAccumulator;
use super::user_defined::UdfAccumulator;
use super::{
    Accumulator, bitmap, lag, min_max, ordered, percentile, sum, value_counts as by_count, variance,
};

/// The parameters for creating an accumulator.
struct AccumulatorArgs {
    function: F,
    arguments: Vec<ArrowType>,
    result: ArrowType,
    /// Whether the input can contain retractions.
    retract: bool,
}

impl AccumulatorArgs {
    fn argument(&self) -> OperatorResult<&ArrowType> {
        self.arguments
            .first()
            .ok_or_else(|| OperatorError::fatal(format!("{:?} needs an argument", self.function)))
    }
}

/// Creates the accumulator of a call. The caller deduplicates the input of DISTINCT calls.
pub(super) fn accumulator(call: &AggregateCall, retract: bool) -> OperatorResult<Box<dyn Accumulator>> {
    let is_tolerant = call.origin.starts_with(TOLERANT_ORIGIN_PREFIX);
    if let Some(function) = &call.of_user {
        let udf = UdfAccumulator::new(function.clone(), call.data_type.to_arrow());
        return Ok(if is_tolerant {
            Box::new(TolerantUdfAccumulator::new(udf, call))
        } else {
            Box::new(udf)
        });
    }

    let mut accumulator = standard_accumulator(call, retract)?;
    if is_tolerant {
        accumulator.return_failed_results();
    }
    Ok(accumulator)
}

fn standard_accumulator(call: &AggregateCall, retract: bool) -> OperatorResult<Box<dyn Accumulator>> {
    if retract && call.origin.starts_with(EXACT_ORIGIN_PREFIX) {
        return Ok(Box::new(ExactFloatAccumulator::new(call.function, call.data_type.to_arrow())));
    }

    let arguments = call.arg_types.iter().map(DataType::to_arrow).collect();
    let args =
        &AccumulatorArgs { function: call.function, arguments, result: call.data_type.to_arrow(), retract };
    match args.function {
        F::Count => Ok(Box::new(sum::Count::default())),
        F::Sum => sum::sum_accumulator(args.argument()?, args.result.clone(), false),
        F::Sum0 => sum::sum_accumulator(args.argument()?, args.result.clone(), true),
        F::Avg => sum::avg_accumulator(args.argument()?, args.result.clone()),
        F::Min => {
            if args.retract {
                value_count_accumulator(args, by_count::ValueCountResult::Min)
            } else {
                min_max::min_max_accumulator(args.argument()?, false)
            }
        }
        F::Max => {
            if args.retract {
                value_count_accumulator(args, by_count::ValueCountResult::Max)
            } else {
                min_max::min_max_accumulator(args.argument()?, true)
            }
        }
        F::FirstValue => first_or_last_accumulator(args, ordered::OrderedResult::First),
        F::LastValue => first_or_last_accumulator(args, ordered::OrderedResult::Last),
        F::ListAgg => ordered_accumulator(args, ordered::OrderedResult::ListAgg),
        F::StddevPop | F::StddevSamp | F::VarPop | F::VarSamp => variance_accumulator(args),
        F::Collect => value_count_accumulator(args, by_count::ValueCountResult::All(args.result.clone())),
        F::ArrayAgg => ordered_accumulator(args, ordered::OrderedResult::ArrayAgg),
        F::JsonArrayAgg => ordered_accumulator(args, ordered::OrderedResult::JsonArray),
        F::JsonObjectAgg => ordered_accumulator(args, ordered::OrderedResult::JsonObject),
        F::Percentile => Ok(Box::new(percentile::Percentile::new(&args.result)?)),
        F::BitmapBuild => Ok(Box::new(bitmap::BitmapAccumulator::new(bitmap::BitmapOperation::Or, false))),
        F::BitmapBuildCardinality => {
            Ok(Box::new(bitmap::BitmapAccumulator::new(bitmap::BitmapOperation::Or, true)))
        }
        F::BitmapAnd => Ok(Box::new(bitmap::BitmapAccumulator::new(bitmap::BitmapOperation::And, false))),
        F::BitmapAndCardinality => {
            Ok(Box::new(bitmap::BitmapAccumulator::new(bitmap::BitmapOperation::And, true)))
        }
        F::BitmapOr => Ok(Box::new(bitmap::BitmapAccumulator::new(bitmap::BitmapOperation::Or, false))),
        F::BitmapOrCardinality => {
            Ok(Box::new(bitmap::BitmapAccumulator::new(bitmap::BitmapOperation::Or, true)))
        }
        F::BitmapXor => Ok(Box::new(bitmap::BitmapAccumulator::new(bitmap::BitmapOperation::Xor, false))),
        F::BitmapXorCardinality => {
            Ok(Box::new(bitmap::BitmapAccumulator::new(bitmap::BitmapOperation::Xor, true)))
        }
        F::SingleValue => {
            ordered_accumulator(args, ordered::OrderedResult::SingleValue { can_retract: retract })
        }
        F::RowNumber | F::Rank | F::DenseRank => ranking_accumulator(args),
        F::Lag => Ok(Box::new(lag::LagAccumulator::new(args.argument()?)?)),
        F::Lead | F::Ntile | F::PercentRank | F::CumeDist => reject_whole_partition_function(args),
        F::Postgres(function) => postgres_accumulator(function, &args.result),
    }
}

fn postgres_accumulator(
    function: PostgresAggregate,
    result: &ArrowType,
) -> OperatorResult<Box<dyn Accumulator>> {
    Ok(match function {
        PostgresAggregate::Regression(statistic) => Box::new(RegressionAccumulator::new(statistic)),
        PostgresAggregate::Bits(operation) => Box::new(BitsAccumulator::new(operation, result.clone())),
        PostgresAggregate::PercentileDisc { fraction, is_descending } => {
            Box::new(OrderedSetAccumulator::new(
                result,
                OrderedSetFunction::Percentile(fraction.value()),
                is_descending,
            )?)
        }
        PostgresAggregate::Mode { is_descending } => {
            Box::new(OrderedSetAccumulator::new(result, OrderedSetFunction::Mode, is_descending)?)
        }
    })
}

/// Creates a faster accumulator for rows that are retracted in insertion order, if the call has one.
pub(super) fn sliding_frame_accumulator(call: &AggregateCall) -> Option<Box<dyn Accumulator>> {
    // DISTINCT retracts a value only when its last occurrence leaves, which is not in insertion order.
    if call.of_user.is_some() || call.distinct || !matches!(call.function, F::Min | F::Max) {
        return None;
    }
    Some(Box::new(SlidingMinMax::new(&call.arg_types.first()?.to_arrow(), call.function == F::Max)?))
}

/// Creates a counter, because ranking functions over rows in arrival order are computed as counts. See
/// [`crate::over`].
fn ranking_accumulator(_: &AccumulatorArgs) -> OperatorResult<Box<dyn Accumulator>> {
    Ok(Box::new(sum::Count::default()))
}

fn reject_whole_partition_function(args: &AccumulatorArgs) -> OperatorResult<Box<dyn Accumulator>> {
    Err(OperatorError::fatal(format!(
        "{} can only be computed over a complete partition",
        args.function.sql_name()
    )))
}

fn value_count_accumulator(
    args: &AccumulatorArgs,
    result: by_count::ValueCountResult,
) -> OperatorResult<Box<dyn Accumulator>> {
    Ok(Box::new(by_count::ValueCountAccumulator::new(args.argument()?, result)?))
}

fn ordered_accumulator(
    args: &AccumulatorArgs,
    result: ordered::OrderedResult,
) -> OperatorResult<Box<dyn Accumulator>> {
    Ok(Box::new(ordered::OrderedAccumulator::new(args.argument()?, result)?))
}

fn first_or_last_accumulator(
    args: &AccumulatorArgs,
    result: ordered::OrderedResult,
) -> OperatorResult<Box<dyn Accumulator>> {
    let argument = args.argument()?;
    Ok(if args.retract {
        Box::new(ordered::OrderedAccumulator::new(argument, result)?)
    } else {
        Box::new(ordered::FirstLastAccumulator::new(argument, result)?)
    })
}

fn variance_accumulator(args: &AccumulatorArgs) -> OperatorResult<Box<dyn Accumulator>> {
    Ok(Box::new(variance::Variance::new(args.function, args.result.clone())))
}
