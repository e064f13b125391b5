"""UDFs that use the parts of PyFlink's interface which need a running job."""

from pyflink.common import Row
from pyflink.table import DataTypes
from pyflink.table.udf import AggregateFunction, AsyncScalarFunction, ScalarFunction, TableAggregateFunction, TableFunction, udaf, udf, udtaf, udtf


class Context(ScalarFunction):
    def open(self, function_context):
        self.context = function_context

    def eval(self, _):
        context = self.context
        group = context.get_metric_group().add_group(name="a", extra="b")
        counter, meter = group.counter(name="c"), group.meter(name="m", time_span_in_seconds=1)
        counter.inc(n=5)
        counter.dec(n=2)
        meter.mark_event(value=4)
        group.gauge(name="g", obj=lambda: 1)
        group.distribution(name="d").update(value=1)
        return " ".join(map(str, [
            counter.get_count(),
            meter.get_count(),
            context.get_job_parameter(key="unset", default_value="default"),
            context.get_task_name_with_subtasks().removeprefix(context.get_task_name() or "?").strip(),
            context.get_index_of_this_subtask(),
            context.get_number_of_parallel_subtasks(),
            context.get_max_number_of_parallel_subtasks() >= context.get_number_of_parallel_subtasks(),
            context.get_attempt_number(),
        ]))

    def is_deterministic(self):
        return False


class Swapped(TableFunction):
    def eval(self, n):
        yield Row(f1=n, f0=0)


class Total(AggregateFunction):
    """Its accumulator has a nested row."""

    def create_accumulator(self):
        return [Row(total=0)]

    def accumulate(self, accumulator, value):
        accumulator[0]["total"] += int(value.sum()) if hasattr(value, "sum") else value

    def retract(self, accumulator, value):
        accumulator[0]["total"] -= value

    def merge(self, accumulator, accumulators):
        accumulator[0]["total"] += sum(other[0].total for other in accumulators)

    def get_value(self, accumulator):
        return accumulator[0].total

    def get_result_type(self):
        return DataTypes.BIGINT()

    def get_accumulator_type(self):
        return DataTypes.ARRAY(DataTypes.ROW([DataTypes.FIELD("total", DataTypes.BIGINT())]))


class Lookup(AsyncScalarFunction):
    async def eval(self, n):
        return n


class Top(TableAggregateFunction):
    def emit_value(self, accumulator):
        yield accumulator


async def later(n: int) -> int:
    return n


context = udf(f=Context(), input_types=None, result_type="STRING", deterministic=False, name="c", func_type="general")
swapped = udtf(f=Swapped(), input_types=["INT"], result_types=["INT", "INT"], deterministic=True, name="s")
total = udaf(f=Total(), input_types=None, result_type=None, accumulator_type=None, deterministic=None, name="t", func_type="general")
pandas_total = udaf(Total(), func_type="pandas")
by_name = udf(lambda n: Row(b=n, a=0), result_type="ROW<a INT, b INT>")
frame = udf(lambda n: n.to_frame("a").assign(b=n * 2), result_type="ROW<a INT, b INT>", func_type="pandas")

lookup = udf(Lookup(), result_type="INT")
top = udtaf(Top(), result_type="INT")
no_eval = udf(ScalarFunction(), result_type="INT")
no_accumulator = udaf(lambda n: n, result_type="INT")
