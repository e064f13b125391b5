package com.acme;

import java.math.BigDecimal;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.LocalTime;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.flink.table.annotation.DataTypeHint;
import org.apache.flink.table.annotation.FunctionHint;
import org.apache.flink.table.annotation.InputGroup;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.api.dataview.MapView;
import org.apache.flink.table.catalog.DataTypeFactory;
import org.apache.flink.table.functions.AggregateFunction;
import org.apache.flink.table.functions.AsyncScalarFunction;
import org.apache.flink.table.functions.FunctionContext;
import org.apache.flink.table.functions.ScalarFunction;
import org.apache.flink.table.functions.TableAggregateFunction;
import org.apache.flink.table.functions.TableFunction;
import org.apache.flink.table.types.inference.TypeInference;
import org.apache.flink.types.Row;
import org.apache.flink.util.Collector;

/** Functions as users of Flink write them, for test_java_udf.py. */
public class Shop {
    public static class Tax extends ScalarFunction {
        public @DataTypeHint("DECIMAL(10, 2)") BigDecimal eval(@DataTypeHint("DECIMAL(30, 4)") BigDecimal price, int percent) {
            return price == null ? null : price.multiply(BigDecimal.valueOf(100 + percent)).movePointLeft(2);
        }
    }

    public static class Added extends ScalarFunction {
        public Long eval(Long a, Long b) {
            return a == null || b == null ? null : a + b;
        }

        public Double eval(Double a, Double b) {
            return a == null || b == null ? null : a + b;
        }

        public String eval(String first, String... others) {
            return first + "+" + String.join("+", others);
        }
    }

    public static class Shout extends ScalarFunction {
        private String mark;

        @Override
        public void open(FunctionContext context) {
            mark = context.getJobParameter("mark", "!");
            context.getMetricGroup().counter("shouts").inc();
        }

        public String eval(String text) {
            return text == null ? null : text.toUpperCase() + mark;
        }
    }

    public static class Kinds extends ScalarFunction {
        public String eval(@DataTypeHint(inputGroup = InputGroup.ANY) Object... values) {
            StringBuilder text = new StringBuilder();
            for (Object value : values) {
                text.append(value == null ? "" : value.getClass().getSimpleName()).append(Arrays.deepToString(new Object[] {value}));
            }
            return text.toString();
        }
    }

    /** Gives what it takes, of whatever type. */
    public static class Same extends ScalarFunction {
        public Object eval(Object value) {
            return value;
        }

        @Override
        public TypeInference getTypeInference(DataTypeFactory factory) {
            return TypeInference.newBuilder().outputTypeStrategy(call -> Optional.of(call.getArgumentDataTypes().get(0))).build();
        }
    }

    /** A literal says what it gives. */
    public static class Parse extends ScalarFunction {
        public Object eval(String text, String type) {
            return type.equals("INT") ? (Object) Integer.valueOf(text) : text;
        }

        @Override
        public TypeInference getTypeInference(DataTypeFactory factory) {
            return TypeInference.newBuilder()
                    .typedArguments(DataTypes.STRING(), DataTypes.STRING())
                    .outputTypeStrategy(call -> call.getArgumentValue(1, String.class).map(factory::createDataType))
                    .build();
        }
    }

    public static class Later extends ScalarFunction {
        @DataTypeHint("ROW<d DATE, t TIME(0), ts TIMESTAMP(3), ltz TIMESTAMP_LTZ(9)>")
        public Row eval(LocalDate day, @DataTypeHint("TIME(3)") LocalTime time, LocalDateTime both, Instant instant) {
            return Row.of(day.plusDays(1), time.plusHours(1), both.plusMinutes(1), instant.plusNanos(7));
        }
    }

    public static class Order {
        public String item;
        public int count;
        public List<String> tags;
    }

    public static class Ordered extends ScalarFunction {
        public Order eval(String item, Integer count) {
            Order order = new Order();
            order.item = item;
            order.count = count == null ? 0 : count;
            order.tags = Arrays.asList(item, null, "new");
            return order;
        }
    }

    public static class Told extends ScalarFunction {
        public String eval(Order order) {
            return order.count + " " + order.item + order.tags;
        }

        public Map<String, Integer> eval(int[] numbers, Map<String, Integer> before) {
            Map<String, Integer> sums = new TreeMap<>(before);
            sums.replaceAll((key, value) -> value + Arrays.stream(numbers).sum());
            return sums;
        }
    }

    @FunctionHint(output = @DataTypeHint("ROW<word STRING, letters INT>"))
    public static class Words extends TableFunction<Row> {
        private final Row row = new Row(2);

        public void eval(String text) {
            for (String word : text == null || text.isEmpty() ? new String[0] : text.split(" ")) {
                row.setField(0, word);
                row.setField(1, word.length());
                collect(row);
            }
        }
    }

    public static class Upto extends TableFunction<Integer> {
        public void eval(Integer end) {
            for (int i = 0; end != null && i < end; i++) {
                collect(i == 2 ? null : i);
            }
        }
    }

    public static class Sums {
        public long sum;
        public int weights;
    }

    public static class Weighted extends AggregateFunction<Double, Sums> {
        @Override
        public Sums createAccumulator() {
            return new Sums();
        }

        public void accumulate(Sums sums, Long value, Integer weight) {
            if (value != null && weight != null) {
                sums.sum += value * weight;
                sums.weights += weight;
            }
        }

        public void retract(Sums sums, Long value, Integer weight) {
            accumulate(sums, value, weight == null ? null : -weight);
        }

        public void merge(Sums sums, Iterable<Sums> others) {
            for (Sums other : others) {
                sums.sum += other.sum;
                sums.weights += other.weights;
            }
        }

        @Override
        public Double getValue(Sums sums) {
            return sums.weights == 0 ? null : (double) sums.sum / sums.weights;
        }
    }

    /** Throws on a row that is no number, and on a negative result. */
    public static class StrictSum extends AggregateFunction<Long, Sums> {
        @Override
        public Sums createAccumulator() {
            return new Sums();
        }

        public void accumulate(Sums sums, String value) {
            sums.sum += Long.parseLong(value);
        }

        public void retract(Sums sums, String value) {
            sums.sum -= Long.parseLong(value);
        }

        @Override
        public Long getValue(Sums sums) {
            if (sums.sum < 0) {
                throw new IllegalStateException("a negative sum");
            }
            return sums.sum;
        }
    }

    public static class Seen {
        public MapView<String, Boolean> values = new MapView<>();
        public long count;
    }

    /** It can neither take rows back nor merge. */
    public static class Different extends AggregateFunction<Long, Seen> {
        @Override
        public Seen createAccumulator() {
            return new Seen();
        }

        public void accumulate(Seen seen, String value) throws Exception {
            if (value != null && !seen.values.contains(value)) {
                seen.values.put(value, true);
                seen.count++;
            }
        }

        @Override
        public Long getValue(Seen seen) {
            return seen.count;
        }
    }

    public static class Best extends TableAggregateFunction<Long, Sums> {
        @Override
        public Sums createAccumulator() {
            return new Sums();
        }

        public void accumulate(Sums sums, Long value) {}

        public void emitValue(Sums sums, Collector<Long> out) {}
    }

    /** After a delay, returns twice the number and the peak number of calls in flight. The first attempts for each number fail. */
    public static class Remote extends AsyncScalarFunction {
        private final Map<Long, Integer> attempts = new TreeMap<>();
        private final AtomicInteger inFlight = new AtomicInteger(), peak = new AtomicInteger();

        public void eval(CompletableFuture<String> result, Long n, Integer failures, Integer delayMillis) {
            if (n == null) {
                result.complete(null);
                return;
            }
            int attempt = attempts.merge(n, 1, Integer::sum);
            if (attempt <= failures && n % 2 == 0) {
                throw new IllegalStateException("attempt " + attempt + " failed");
            }
            peak.accumulateAndGet(inFlight.incrementAndGet(), Math::max);
            CompletableFuture.delayedExecutor(delayMillis, TimeUnit.MILLISECONDS).execute(() -> {
                inFlight.decrementAndGet();
                if (attempt <= failures) {
                    result.completeExceptionally(new IllegalStateException("attempt " + attempt + " failed"));
                } else {
                    result.complete(2 * n + ":" + peak.get());
                }
            });
        }
    }

    public static class Fails extends ScalarFunction {
        public int eval(String how) throws InterruptedException {
            switch (how) {
                case "dies": Runtime.getRuntime().halt(7); break;
                case "hangs": Thread.sleep(Long.MAX_VALUE); break;
                case "slow": Thread.sleep(100); return 1;
                case "grows": return new long[Integer.MAX_VALUE - 8].length;
                default: break;
            }
            return Integer.parseInt(how);
        }
    }
}
