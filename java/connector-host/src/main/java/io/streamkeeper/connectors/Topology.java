package io.streamkeeper.connectors;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.lib.NumberSequenceSource;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.configuration.CheckpointingOptions;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.streaming.api.connector.sink2.SupportsPostCommitTopology;
import org.apache.flink.streaming.api.connector.sink2.SupportsPreCommitTopology;
import org.apache.flink.streaming.api.connector.sink2.SupportsPreWriteTopology;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.operators.AbstractUdfStreamOperator;
import org.apache.flink.streaming.api.transformations.LegacySinkTransformation;
import org.apache.flink.streaming.api.transformations.PartitionTransformation;
import org.apache.flink.streaming.api.transformations.SinkTransformation;
import org.apache.flink.streaming.api.transformations.SourceTransformation;
import org.apache.flink.streaming.runtime.partitioner.RebalancePartitioner;
import org.apache.flink.streaming.runtime.partitioner.ShufflePartitioner;
import org.apache.flink.streaming.runtime.partitioner.StreamPartitioner;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.connector.ProviderContext;
import org.apache.flink.table.connector.sink.DataStreamSinkProvider;
import org.apache.flink.table.connector.source.DataStreamScanProvider;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.runtime.typeutils.InternalTypeInfo;
import org.apache.flink.table.types.logical.RowType;

/**
 * Lets a connector build its part of a DataStream job in an environment that never runs. A source with stateless
 * steps after it is taken out, and so is a sink with partitioning before it. Anything more is rejected, with the names
 * of the operators.
 */
final class Topology {
    private static final ProviderContext CONTEXT = name -> Optional.empty();

    private final StreamExecutionEnvironment environment;

    Topology(Configuration configuration) {
        // An interval of zero disables checkpoints, as in a cluster's queries. Flink rejects it.
        Configuration accepted = new Configuration(configuration);
        if (Duration.ZERO.equals(accepted.get(CheckpointingOptions.CHECKPOINTING_INTERVAL))) {
            accepted.removeConfig(CheckpointingOptions.CHECKPOINTING_INTERVAL);
        }
        environment = new StreamExecutionEnvironment(accepted, TableDefinition.classLoader());
    }

    /** Names the interface that a runtime provider implements. */
    static String kindOf(Object provider) {
        Class<?>[] interfaces = provider.getClass().getInterfaces();
        return (interfaces.length > 0 ? interfaces[0] : provider.getClass()).getSimpleName();
    }

    /** Adds the steps after the source to {@code steps}, the last one first. */
    Source<?, ?, ?> sourceOf(DataStreamScanProvider provider, List<SourceStep> steps) {
        Transformation<?> last = provider.produceDataStream(CONTEXT, environment).getTransformation();
        Transformation<?> current = last;
        while (!(current instanceof SourceTransformation)) {
            steps.add(SourceStep.of(current).orElseThrow(() -> reject("source", last, null)));
            current = current.getInputs().get(0);
        }
        checkNothingElse("source", last, null);
        return ((SourceTransformation<?, ?, ?>) current).getSource();
    }

    /** Returns a Sink V2 or a legacy sink function, and adds the partitioners before it. */
    Object sinkOf(DataStreamSinkProvider provider, RowType type, List<StreamPartitioner<RowData>> partitioners) {
        DataStream<RowData> input = input(InternalTypeInfo.of(type));
        Transformation<?> last = provider.consumeDataStream(CONTEXT, input).getTransformation();
        boolean isSink = last instanceof SinkTransformation || last instanceof LegacySinkTransformation;
        if (!isSink || skipPartitioning(last.getInputs().get(0), partitioners) != input.getTransformation()) {
            throw reject("sink", last, input);
        }
        checkNothingElse("sink", last, input);
        if (last instanceof SinkTransformation) {
            return ((SinkTransformation<?, ?>) last).getSink();
        }
        AbstractUdfStreamOperator<?, ?> operator = ((LegacySinkTransformation<?>) last).getOperator();
        return operator.getUserFunction();
    }

    /** Returns the input of the partitioning steps that end in {@code last}. Adds those that depend on the rows. */
    @SuppressWarnings("unchecked")
    private static Transformation<?> skipPartitioning(Transformation<?> last, List<StreamPartitioner<RowData>> found) {
        if (!(last instanceof PartitionTransformation)) {
            return last;
        }
        StreamPartitioner<RowData> partitioner = ((PartitionTransformation<RowData>) last).getPartitioner();
        if (partitioner.isBroadcast()) {
            return last;
        }

        Transformation<?> input = skipPartitioning(last.getInputs().get(0), found);
        boolean onlyBalancesLoad = partitioner.isPointwise()
                || partitioner instanceof RebalancePartitioner || partitioner instanceof ShufflePartitioner;
        if (!onlyBalancesLoad) {
            found.add(partitioner);
        }
        return input;
    }

    /** A sink's topology hooks may add nothing, as Kafka's do, except for partitioners before the writers. */
    @SuppressWarnings("unchecked")
    void checkHooks(Sink<RowData> sink, RowType type, List<StreamPartitioner<RowData>> partitioners) {
        if (sink instanceof SupportsPreWriteTopology) {
            DataStream<RowData> rows = input(InternalTypeInfo.of(type));
            DataStream<RowData> output = ((SupportsPreWriteTopology<RowData>) sink).addPreWriteTopology(rows);
            Transformation<?> unpartitioned = skipPartitioning(output.getTransformation(), partitioners);
            checkUnchanged("pre-write", rows, new DataStream<>(environment, unpartitioned));
        }
        if (sink instanceof SupportsPreCommitTopology) {
            DataStream<?> results = input(Types.LONG);
            checkUnchanged("pre-commit", results,
                    ((SupportsPreCommitTopology<Object, Object>) sink).addPreCommitTopology(retyped(results)));
        }
        if (sink instanceof SupportsPostCommitTopology) {
            DataStream<?> committed = input(Types.LONG);
            ((SupportsPostCommitTopology<Object>) sink).addPostCommitTopology(retyped(committed));
            checkUnchanged("post-commit", committed, committed);
        }
    }

    @SuppressWarnings("unchecked")
    private static <T> DataStream<T> retyped(DataStream<?> stream) {
        return (DataStream<T>) stream;
    }

    @SuppressWarnings("unchecked")
    private <T> DataStream<T> input(TypeInformation<T> type) {
        Source<T, ?, ?> placeholder = (Source<T, ?, ?>) new NumberSequenceSource(0, 0);
        return environment.fromSource(placeholder, WatermarkStrategy.noWatermarks(), "input", type);
    }

    private void checkUnchanged(String hook, DataStream<?> input, DataStream<?> output) {
        if (output.getTransformation() != input.getTransformation()) {
            throw reject(hook + " topology", output.getTransformation(), input);
        }
        checkNothingElse(hook + " topology", input.getTransformation(), input);
    }

    private void checkNothingElse(String part, Transformation<?> expected, DataStream<?> input) {
        for (Transformation<?> other : environment.getTransformations()) {
            if (!expected.getTransitivePredecessors().contains(other)) {
                throw reject(part, other, input);
            }
        }
    }

    private static ValidationException reject(String part, Transformation<?> last, DataStream<?> input) {
        List<String> operators = new ArrayList<>();
        for (Transformation<?> step : last.getTransitivePredecessors()) {
            if (input == null || step != input.getTransformation()) {
                operators.add(0, step.getName() + " (" + step.getClass().getSimpleName() + ")");
            }
        }
        return Errors.needsRuntime("its " + part + " has the DataStream operators " + String.join(", ", operators));
    }
}
