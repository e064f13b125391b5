package io.streamkeeper.connectors;

import java.io.Serializable;
import java.util.List;
import java.util.Optional;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.common.functions.DefaultOpenContext;
import org.apache.flink.api.common.functions.FilterFunction;
import org.apache.flink.api.common.functions.FlatMapFunction;
import org.apache.flink.api.common.functions.Function;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.functions.util.FunctionUtils;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.SourceOutput;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.checkpoint.ListCheckpointed;
import org.apache.flink.streaming.api.operators.AbstractUdfStreamOperator;
import org.apache.flink.streaming.api.operators.SimpleOperatorFactory;
import org.apache.flink.streaming.api.operators.StreamFilter;
import org.apache.flink.streaming.api.operators.StreamFlatMap;
import org.apache.flink.streaming.api.operators.StreamMap;
import org.apache.flink.streaming.api.transformations.OneInputTransformation;
import org.apache.flink.util.Collector;
import org.apache.flink.util.FlinkRuntimeException;

/** A stateless map, flat map or filter that a connector applies to the records of its source. */
@SuppressWarnings("unchecked")
final class SourceStep implements Serializable {
    private static final long serialVersionUID = 1;

    private final Class<?> operatorClass;
    private final Function function;

    private SourceStep(AbstractUdfStreamOperator<?, ?> operator) {
        operatorClass = operator.getClass();
        function = operator.getUserFunction();
    }

    /** The step that a transformation describes, unless it needs more of Flink's runtime. */
    @SuppressWarnings("deprecation")
    static Optional<SourceStep> of(Transformation<?> transformation) {
        if (!(transformation instanceof OneInputTransformation)) {
            return Optional.empty();
        }
        OneInputTransformation<?, ?> described = (OneInputTransformation<?, ?>) transformation;
        if (!(described.getOperatorFactory() instanceof SimpleOperatorFactory)) {
            return Optional.empty();
        }
        Object operator = described.getOperator();
        if (!List.of(StreamMap.class, StreamFlatMap.class, StreamFilter.class).contains(operator.getClass())) {
            return Optional.empty();
        }

        SourceStep step = new SourceStep((AbstractUdfStreamOperator<?, ?>) operator);
        boolean usesCheckpoints = step.function instanceof CheckpointedFunction
                || step.function instanceof ListCheckpointed || step.function instanceof CheckpointListener;
        return usesCheckpoints ? Optional.empty() : Optional.of(step);
    }

    /** Opens the function, and returns an output that applies it. Each result stays in the split of its record. */
    ReaderOutput<Object> open(TaskContext context, ReaderOutput<Object> downstream) throws Exception {
        FunctionUtils.setFunctionRuntimeContext(function, context.runtimeContext());
        FunctionUtils.openFunction(function, DefaultOpenContext.INSTANCE);
        return new StepOutput(downstream, downstream);
    }

    void close() throws Exception {
        FunctionUtils.closeFunction(function);
    }

    private void apply(Object record, Collector<Object> results) throws Exception {
        if (operatorClass == StreamMap.class) {
            results.collect(((MapFunction<Object, Object>) function).map(record));
        } else if (operatorClass == StreamFlatMap.class) {
            ((FlatMapFunction<Object, Object>) function).flatMap(record, results);
        } else if (((FilterFunction<Object>) function).filter(record)) {
            results.collect(record);
        }
    }

    /** Like {@link SplitOutputs}, it ignores the connector's timestamps, watermarks and idleness. */
    private final class StepOutput implements ReaderOutput<Object> {
        private final ReaderOutput<Object> splits;
        private final Collector<Object> results;

        StepOutput(ReaderOutput<Object> splits, SourceOutput<Object> downstream) {
            this.splits = splits;
            results = new Collector<>() {
                @Override
                public void collect(Object result) {
                    downstream.collect(result);
                }

                @Override
                public void close() {}
            };
        }

        @Override
        public void collect(Object record) {
            try {
                apply(record, results);
            } catch (Exception e) {
                throw new FlinkRuntimeException(e);
            }
        }

        @Override
        public void collect(Object record, long timestamp) {
            collect(record);
        }

        @Override
        public SourceOutput<Object> createOutputForSplit(String split) {
            return new StepOutput(splits, splits.createOutputForSplit(split));
        }

        @Override
        public void releaseOutputForSplit(String split) {
            splits.releaseOutputForSplit(split);
        }

        @Override
        public void emitWatermark(Watermark watermark) {}

        @Override
        public void markIdle() {}

        @Override
        public void markActive() {}
    }
}
