package io.streamkeeper.connectors;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.flink.api.common.ExecutionConfig;
import org.apache.flink.api.common.io.FinalizeOnMaster;
import org.apache.flink.api.common.io.InitializeOnMaster;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SupportsCommitter;
import org.apache.flink.api.java.typeutils.InputTypeConfigurable;
import org.apache.flink.streaming.runtime.partitioner.StreamPartitioner;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.Column;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.sink.DataStreamSinkProvider;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.sink.OutputFormatProvider;
import org.apache.flink.table.connector.sink.SinkV2Provider;
import org.apache.flink.table.connector.sink.abilities.SupportsOverwrite;
import org.apache.flink.table.connector.sink.abilities.SupportsPartitioning;
import org.apache.flink.table.connector.sink.abilities.SupportsWritingMetadata;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.factories.FactoryUtil;
import org.apache.flink.table.runtime.connector.sink.SinkRuntimeProviderContext;
import org.apache.flink.table.runtime.typeutils.InternalTypeInfo;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.RowType;

/** The sink of a table, for the rows that a statement writes. */
final class SinkPlan {
    /** The number of key groups of Flink's {@code keyBy}, which cannot address more writers. */
    private static final int MAX_WRITERS = 128;

    final TableDefinition table;
    final LakeTable.Insert insert;
    final boolean overwrites;
    /** A Sink V2, a legacy sink function, an output format or a {@link LakeTable}. */
    final Object runtime;
    /** Null unless the connector chooses the subtask of each row. */
    final StreamPartitioner<RowData> partitioner;
    final SinkRows rows;
    /** The type of the rows that the sink receives. */
    final RowType consumed;

    SinkPlan(Input in) throws Exception {
        table = new TableDefinition(in);
        boolean isChangelog = in.flag();
        overwrites = in.flag();
        boolean isBatch = in.flag();
        int[] unnamed = in.indices();
        insert = new LakeTable.Insert(overwrites, isBatch, in.map());

        DynamicTableSink sink = table.createSink();
        ChangelogMode mode = sink.getChangelogMode(isChangelog ? ChangelogMode.all() : ChangelogMode.insertOnly());
        if (sink instanceof SupportsOverwrite) {
            ((SupportsOverwrite) sink).applyOverwrite(overwrites);
        } else if (overwrites) {
            throw new ValidationException("INSERT OVERWRITE requires a connector that implements SupportsOverwrite");
        }
        if (table.isPartitioned() && !(sink instanceof SupportsPartitioning)) {
            throw new ValidationException("PARTITIONED BY requires a connector that implements SupportsPartitioning");
        }
        rows = new SinkRows(table, isChangelog, mode);
        consumed = (RowType) applyMetadata(sink).getLogicalType();

        Optional<LakeTable> lakeTable = LakeAdapters.adapt(sink);
        if (lakeTable.isPresent()) {
            lakeTable.get().validate(insert);
            if (lakeTable.get().mergesRows()) {
                rows.dropUnwantedOldRows();
            }
            runtime = lakeTable.get();
            partitioner = null;
            return;
        }

        int[][] targets = unnamed.length == 0 ? null : IntStream.range(0, table.physical.size())
                .filter(column -> Arrays.stream(unnamed).noneMatch(other -> other == column))
                .mapToObj(column -> new int[] {column}).toArray(int[][]::new);
        Object provider = sink.getSinkRuntimeProvider(new SinkRuntimeProviderContext(isBatch, targets));
        List<StreamPartitioner<RowData>> partitioners = new ArrayList<>();
        runtime = Copies.deployed(prepare(runtimeOf(provider, partitioners), partitioners));
        partitioner = partitioners.isEmpty() ? null : Copies.deployed(partitioners.get(partitioners.size() - 1));
    }

    /** Does what Flink's client does with a sink before it sends it to the subtasks. */
    @SuppressWarnings("unchecked")
    private Object prepare(Object planned, List<StreamPartitioner<RowData>> partitioners) {
        if (planned instanceof InputTypeConfigurable) {
            ((InputTypeConfigurable) planned).setInputType(InternalTypeInfo.of(consumed), new ExecutionConfig());
        }
        if (planned instanceof Sink) {
            new Topology(table.configuration).checkHooks((Sink<RowData>) planned, consumed, partitioners);
        } else if (planned instanceof InitializeOnMaster || planned instanceof FinalizeOnMaster) {
            throw Errors.needsRuntime(planned.getClass().getName() + " runs code on Flink's JobManager");
        }
        return planned;
    }

    /** A connector expects the keys in the order in which it lists them. */
    private DataType applyMetadata(DynamicTableSink sink) {
        List<DataTypes.Field> fields = table.physical.stream().map(TableDefinition::field).collect(Collectors.toList());
        Map<String, DataType> writable = sink instanceof SupportsWritingMetadata
                ? ((SupportsWritingMetadata) sink).listWritableMetadata() : Map.of();
        List<Column.MetadataColumn> written = SinkRows.writtenMetadata(table);
        written.forEach(column -> TableDefinition.checkKey(column, writable, "writing; declare others VIRTUAL"));
        List<String> keys = new ArrayList<>();
        writable.forEach((key, type) -> written.stream().filter(column -> TableDefinition.keyOf(column).equals(key))
                .forEach(column -> {
                    keys.add(key);
                    fields.add(DataTypes.FIELD(column.getName(), type));
                    rows.addMetadata(written.indexOf(column), column, type.getLogicalType());
                }));
        if (sink instanceof SupportsWritingMetadata) {
            ((SupportsWritingMetadata) sink).applyWritableMetadata(keys, TableDefinition.rowOf(fields));
        }
        return TableDefinition.rowOf(fields);
    }

    private Object runtimeOf(Object provider, List<StreamPartitioner<RowData>> partitioners)
            throws ReflectiveOperationException {
        if (provider instanceof SinkV2Provider) {
            return ((SinkV2Provider) provider).createSink();
        }
        if (provider instanceof DataStreamSinkProvider) {
            return new Topology(table.configuration).sinkOf((DataStreamSinkProvider) provider, consumed, partitioners);
        }
        if (provider instanceof OutputFormatProvider) {
            return ((OutputFormatProvider) provider).createOutputFormat();
        }
        Class<?> legacy = FunctionWriter.legacyClass("org.apache.flink.table.connector.sink", "SinkFunctionProvider");
        if (legacy.isInstance(provider)) {
            return legacy.getMethod("createSinkFunction").invoke(provider);
        }
        throw Errors.needsRuntime("its sink has a " + Topology.kindOf(provider));
    }

    /** Whether one JVM must receive all rows, and run all writers. */
    boolean isGathered() {
        return partitioner != null || runtime instanceof LakeTable;
    }

    /** The {@code sink.parallelism} of a gathered sink, or zero. */
    int configuredWriters() {
        if (!isGathered()) {
            return 0;
        }
        int configured = table.options().getOptional(FactoryUtil.SINK_PARALLELISM).orElse(0);
        return Math.max(0, Math.min(configured, MAX_WRITERS));
    }

    /** Whether the sink acts when a checkpoint completes. */
    boolean commits() {
        if (runtime instanceof LakeTable) {
            return true;
        }
        return runtime instanceof Sink ? runtime instanceof SupportsCommitter : runtime instanceof CheckpointListener;
    }
}
