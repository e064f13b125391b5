//! Process functions with two inputs.
//!
//! [`Co`] adapts such a function to a single input of [`Either`] records.

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Either;

use crate::Data;
use crate::collector::Collector;
use crate::error::Result;
use crate::process::{
    KeyedContext, KeyedProcessFunction, OpenContext, ProcessContext, ProcessFunction, TaskInfo, TimeDomain,
};

/// Processes the records of two connected streams, without keyed state.
///
/// ```
/// use streamkeeper_datastream::{
///     CoProcessFunction, Collector, ProcessContext, Result, StreamExecutionEnvironment,
/// };
///
/// #[derive(Clone)]
/// struct Lengths;
///
/// impl CoProcessFunction<u64, String> for Lengths {
///     type Out = u64;
///
///     fn process_element1(&mut self, n: u64, _: &mut ProcessContext<'_>, out: &mut Collector<u64>) -> Result {
///         out.collect(n);
///         Ok(())
///     }
///
///     fn process_element2(&mut self, s: String, _: &mut ProcessContext<'_>, out: &mut Collector<u64>) -> Result {
///         out.collect(s.len() as u64);
///         Ok(())
///     }
/// }
///
/// let env = StreamExecutionEnvironment::new();
/// let numbers = env.from_collection([1u64]);
/// let words = env.from_collection(["four".to_owned()]);
/// let lengths = numbers.connect(words).process(Lengths).collect();
/// env.execute("lengths")?;
/// let mut lengths = lengths.take();
/// lengths.sort();
/// assert_eq!(lengths, [1, 4]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
pub trait CoProcessFunction<A, B>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;

    /// Called once in each subtask, before the first record.
    ///
    /// # Errors
    /// Any error fails the task.
    fn open(&mut self, info: &TaskInfo) -> Result {
        let _ = info;
        Ok(())
    }

    /// Processes a record of the first stream.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element1(
        &mut self,
        value: A,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result;

    /// Processes a record of the second stream.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element2(
        &mut self,
        value: B,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result;
}

/// Processes the records of two connected streams with the same key type. Both inputs share keyed state and
/// timers.
///
/// ```
/// use streamkeeper_datastream::state::ValueState;
/// use streamkeeper_datastream::{
///     Collector, KeyedCoProcessFunction, KeyedContext, OpenContext, Result, StreamExecutionEnvironment,
/// };
///
/// type Payment = (u32, String);
///
/// /// Emits a payment once both the payment and its order have arrived, in either order.
/// #[derive(Clone)]
/// struct Paid;
///
/// impl KeyedCoProcessFunction<u32, u32, Payment> for Paid {
///     type Out = Payment;
///     type State = (ValueState<u32>, ValueState<Payment>);
///
///     fn open(&mut self, context: &mut OpenContext<'_, u32>) -> Result<Self::State> {
///         Ok((context.value_state("order")?, context.value_state("payment")?))
///     }
///
///     fn process_element1(
///         &mut self,
///         order: u32,
///         (orders, payments): &mut Self::State,
///         _: &mut KeyedContext<'_, u32>,
///         out: &mut Collector<Payment>,
///     ) -> Result {
///         match payments.take() {
///             Some(payment) => out.collect(payment),
///             None => orders.update(order),
///         }
///         Ok(())
///     }
///
///     fn process_element2(
///         &mut self,
///         payment: Payment,
///         (orders, payments): &mut Self::State,
///         _: &mut KeyedContext<'_, u32>,
///         out: &mut Collector<Payment>,
///     ) -> Result {
///         match orders.take() {
///             Some(_) => out.collect(payment),
///             None => payments.update(payment),
///         }
///         Ok(())
///     }
/// }
///
/// let env = StreamExecutionEnvironment::new();
/// let orders = env.from_collection([1, 2]).key_by(|order| *order);
/// let payments = env.from_collection([(2, "card".to_owned())]).key_by(|(order, _)| *order);
/// let paid = orders.connect(payments).process(Paid).collect();
/// env.execute("paid")?;
/// assert_eq!(paid.take(), [(2, "card".to_owned())]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
pub trait KeyedCoProcessFunction<K, A, B>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;
    /// The state handles that `open` returns: one handle, or a tuple or struct of several.
    type State: 'static;

    /// Declares the states. Called once in each subtask, before the first record.
    ///
    /// # Errors
    /// Any error, such as an invalid state declaration, fails the task.
    fn open(&mut self, context: &mut OpenContext<'_, K>) -> Result<Self::State>;

    /// Processes a record of the first stream. State is scoped to the record's key.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element1(
        &mut self,
        value: A,
        state: &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<Self::Out>,
    ) -> Result;

    /// Processes a record of the second stream. State is scoped to the record's key.
    ///
    /// # Errors
    /// Any error fails the task.
    fn process_element2(
        &mut self,
        value: B,
        state: &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<Self::Out>,
    ) -> Result;

    /// Called when a timer fires, whichever input registered it. State is scoped to the timer's key.
    ///
    /// # Errors
    /// Any error fails the task.
    fn on_timer(
        &mut self,
        time_ms: Timestamp,
        domain: TimeDomain,
        state: &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        let _ = (time_ms, domain, state, context, out);
        Ok(())
    }
}

/// Adapts a two-input function to a single input of [`Either`] records.
#[derive(Clone)]
pub struct Co<F>(pub(crate) F);

impl<A, B, F: CoProcessFunction<A, B>> ProcessFunction<Either<A, B>> for Co<F> {
    type Out = F::Out;

    fn open(&mut self, info: &TaskInfo) -> Result {
        self.0.open(info)
    }

    #[inline]
    fn process_element(
        &mut self,
        value: Either<A, B>,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<F::Out>,
    ) -> Result {
        match value {
            Either::First(value) => self.0.process_element1(value, context, out),
            Either::Second(value) => self.0.process_element2(value, context, out),
        }
    }
}

impl<K, A, B, F: KeyedCoProcessFunction<K, A, B>> KeyedProcessFunction<K, Either<A, B>> for Co<F> {
    type Out = F::Out;
    type State = F::State;

    fn open(&mut self, context: &mut OpenContext<'_, K>) -> Result<F::State> {
        self.0.open(context)
    }

    #[inline]
    fn process_element(
        &mut self,
        value: Either<A, B>,
        state: &mut F::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<F::Out>,
    ) -> Result {
        match value {
            Either::First(value) => self.0.process_element1(value, state, context, out),
            Either::Second(value) => self.0.process_element2(value, state, context, out),
        }
    }

    fn on_timer(
        &mut self,
        time_ms: Timestamp,
        domain: TimeDomain,
        state: &mut F::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<F::Out>,
    ) -> Result {
        self.0.on_timer(time_ms, domain, state, context, out)
    }
}
