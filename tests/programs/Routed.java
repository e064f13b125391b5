package com.acme;

import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.connector.sink2.*;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.streaming.api.connector.sink2.SupportsPreWriteTopology;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.ProviderContext;
import org.apache.flink.table.connector.sink.*;
import org.apache.flink.table.connector.source.*;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.factories.*;
import org.apache.flink.util.Collector;

/** The connector 'routed', which has a factory for each role, steps after its source, and a partitioner before its sink. */
public abstract class Routed implements Factory {
    public String factoryIdentifier() { return "routed"; }
    public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
    public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }
    public String asSummaryString() { return "routed"; }

    /** The numbers 100 to 119. */
    public static class In extends Routed implements DynamicTableSourceFactory, ScanTableSource, DataStreamScanProvider {
        public DynamicTableSource createDynamicTableSource(DynamicTableFactory.Context context) { return this; }
        public ChangelogMode getChangelogMode() { return ChangelogMode.insertOnly(); }
        public ScanRuntimeProvider getScanRuntimeProvider(ScanContext context) { return this; }
        public DynamicTableSource copy() { return this; }
        public boolean isBounded() { return true; }

        public DataStream<RowData> produceDataStream(ProviderContext context, StreamExecutionEnvironment environment) {
            return environment.fromSequence(0, 19).filter(n -> n % 2 == 0)
                    .flatMap((Long n, Collector<Long> out) -> List.of(n, n + 1).forEach(out::collect), Types.LONG).map(new Shift());
        }
    }

    static class Shift extends RichMapFunction<Long, RowData> {
        long offset;

        public void open(OpenContext context) { offset += 100; }
        public RowData map(Long n) { return GenericRowData.of(n + offset); }
    }

    public static class Out extends Routed implements DynamicTableSinkFactory, DynamicTableSink {
        Map<String, String> options;

        public ChangelogMode getChangelogMode(ChangelogMode requested) { return ChangelogMode.insertOnly(); }
        public SinkRuntimeProvider getSinkRuntimeProvider(DynamicTableSink.Context context) { return SinkV2Provider.of(new Remainders(options.get("path"))); }
        public DynamicTableSink copy() { return this; }

        public DynamicTableSink createDynamicTableSink(DynamicTableFactory.Context context) {
            options = context.getCatalogTable().getOptions();
            return this;
        }
    }

    /** Partitions numbers by their remainder, and commits them in files named `SUBTASK_PARALLELISM_ID.done`. */
    static class Remainders implements Sink<RowData>, SupportsPreWriteTopology<RowData>, SupportsCommitter<String>, Committer<String>,
            SimpleVersionedSerializer<String> {
        final String directory;
        final StringBuilder lines = new StringBuilder();

        Remainders(String directory) { this.directory = directory; }

        public DataStream<RowData> addPreWriteTopology(DataStream<RowData> rows) {
            return rows.partitionCustom((Long n, int writers) -> (int) (n % writers), (RowData row) -> row.getLong(0));
        }

        public SinkWriter<RowData> createWriter(WriterInitContext context) {
            String prefix = context.getTaskInfo().getIndexOfThisSubtask() + "_" + context.getTaskInfo().getNumberOfParallelSubtasks() + "_";
            return new CommittingSinkWriter<RowData, String>() {
                public void write(RowData row, Context context) { lines.append(row.getLong(0)).append('\n'); }
                public void flush(boolean isEndOfInput) {}
                public void close() {}

                public Collection<String> prepareCommit() throws IOException {
                    Path file = Files.writeString(Path.of(directory, prefix + UUID.randomUUID()), lines);
                    lines.setLength(0);
                    return List.of(file.toString());
                }
            };
        }

        public void commit(Collection<CommitRequest<String>> files) {
            if (new File(directory, "expired").exists()) {
                files.forEach(file -> file.signalFailedWithKnownReason(new IOException("the transaction has expired")));
                return;
            }
            files.forEach(file -> new File(file.getCommittable()).renameTo(new File(file.getCommittable() + ".done")));
        }

        public void close() {}
        public Committer<String> createCommitter(CommitterInitContext context) { return this; }
        public SimpleVersionedSerializer<String> getCommittableSerializer() { return this; }
        public int getVersion() { return 1; }
        public byte[] serialize(String file) { return file.getBytes(); }
        public String deserialize(int version, byte[] bytes) { return new String(bytes); }
    }
}
