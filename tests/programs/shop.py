"""Functions as users of PyFlink write them, of each kind."""

import os
import time
from decimal import Decimal

from pyflink.common import Row
from pyflink.table import DataTypes, TableEnvironment  # noqa: F401
from pyflink.table.data_view import ListView, MapView
from pyflink.table.udf import (
    AggregateFunction,
    ScalarFunction,
    TableFunction,
    udaf,
    udf,
    udtf,
)


@udf(result_type=DataTypes.BIGINT())
def plus(i, j):
    return None if i is None or j is None else i + j


class HashCode(ScalarFunction):
    def open(self, function_context):
        self.factor = int(function_context.get_job_parameter("factor", "12"))

    def eval(self, text):
        return sum(map(ord, text)) * self.factor


hashed = udf(HashCode(), result_type=DataTypes.BIGINT())
price = udf(lambda cents: Decimal(cents) / 100, result_type="DECIMAL(10, 2)")


@udf(result_type=DataTypes.DOUBLE(), func_type="pandas")
def half(numbers):
    return numbers / 2


def shout(text: str, times: int) -> str:
    print("this is no row")
    return text.upper() + "!" * times


class Split(TableFunction):
    def eval(self, text):
        for word in text.split():
            yield word, len(word)


split = udtf(Split(), result_types=[DataTypes.STRING(), DataTypes.INT()])


@udtf(result_types="INT")
def upto(number):
    return range(number)


class WeightedAvg(AggregateFunction):
    def create_accumulator(self):
        return [0, 0]

    def get_value(self, accumulator):
        total, weight = accumulator
        return total / weight if weight else None

    def accumulate(self, accumulator, value, weight):
        accumulator[0] += value * weight
        accumulator[1] += weight

    def get_result_type(self):
        return DataTypes.DOUBLE()


weighted = udaf(WeightedAvg())


class Repeats(AggregateFunction):
    def create_accumulator(self):
        return Row(counts=MapView(), repeated=ListView(), total=0)

    def accumulate(self, accumulator, value):
        if accumulator.counts.contains(value):
            accumulator["repeated"].add(value)
        accumulator[0].put(value, (accumulator.counts[value] or 0) + 1)
        accumulator.total += 1

    def get_value(self, accumulator):
        return f"{sorted(accumulator.counts.items())} {list(accumulator.repeated.get())} {accumulator[2]}"


VIEWS = [("counts", DataTypes.MAP_VIEW(DataTypes.INT(), DataTypes.INT())), ("repeated", DataTypes.LIST_VIEW(DataTypes.INT())), ("total", DataTypes.INT())]
repeats = udaf(Repeats(), result_type=DataTypes.STRING(), accumulator_type=DataTypes.ROW([DataTypes.FIELD(*field) for field in VIEWS]))


@udaf(result_type=DataTypes.DOUBLE(), func_type="pandas")
def mean(values):
    return values.mean()


@udf(
    result_type=DataTypes.ROW(
        [DataTypes.FIELD("next", DataTypes.INT()), DataTypes.FIELD("pairs", DataTypes.ARRAY(DataTypes.STRING()))]
    )
)
def nested(row, entries):
    return Row(row.x + 1, [f"{key}={value}" for key, value in entries.items()])


@udf(result_type=DataTypes.STRING())
def kinds(*values):
    return " ".join(type(value).__name__ for value in values)


@udf(input_types=[DataTypes.BIGINT()], result_type=DataTypes.BIGINT())
def typed(number):
    return number


@udf(result_type=DataTypes.INT())
def divides(number):
    return 1 // (number - 2)


@udf(result_type=DataTypes.INT())
def dies(number):
    os.kill(os.getpid(), 9)


@udf(result_type=DataTypes.INT())
def hangs(number):
    time.sleep(1000)
