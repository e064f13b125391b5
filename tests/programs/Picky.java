package com.acme;

import java.io.IOException;
import java.nio.file.*;
import java.sql.SQLException;
import java.util.*;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.api.connector.sink2.*;
import org.apache.flink.configuration.*;
import org.apache.flink.runtime.state.*;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.connector.sink2.SupportsPreWriteTopology;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.functions.sink.legacy.SinkFunction;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.format.EncodingFormat;
import org.apache.flink.table.connector.sink.*;
import org.apache.flink.table.connector.sink.legacy.SinkFunctionProvider;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.factories.*;
import org.apache.flink.table.types.DataType;

/** The upsert sink 'picky', which logs its changes. The value 'bad' violates a constraint, and 'down' meets an outage. */
public class Picky implements DynamicTableSinkFactory, DynamicTableSink {
    Map<String, String> options;

    public String factoryIdentifier() { return "picky"; }
    public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
    public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }
    public String asSummaryString() { return "picky"; }
    public ChangelogMode getChangelogMode(ChangelogMode requested) { return ChangelogMode.upsert(); }
    public DynamicTableSink copy() { return this; }

    public DynamicTableSink createDynamicTableSink(DynamicTableFactory.Context context) {
        options = context.getCatalogTable().getOptions();
        return this;
    }

    public SinkRuntimeProvider getSinkRuntimeProvider(DynamicTableSink.Context context) {
        Buffer buffer = new Buffer(options.get("path"), options.get("kind").equals("unbuffered") ? 1 : 3);
        switch (options.get("kind")) {
            case "function": return SinkFunctionProvider.of(new FlushingFunction(buffer));
            case "unflushable": return SinkFunctionProvider.of(new PlainFunction(buffer));
            case "partitioned": return SinkV2Provider.of(new PartitionedSink(buffer));
            default: return SinkV2Provider.of(new PlainSink(buffer));
        }
    }

    /** The format 'picky', which cannot encode the value 'bad'. */
    public static class Format implements SerializationFormatFactory, EncodingFormat<SerializationSchema<RowData>>, SerializationSchema<RowData> {
        public String factoryIdentifier() { return "picky"; }
        public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
        public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }
        public ChangelogMode getChangelogMode() { return ChangelogMode.insertOnly(); }
        public Format createEncodingFormat(DynamicTableFactory.Context context, ReadableConfig options) { return this; }
        public Format createRuntimeEncoder(DynamicTableSink.Context context, DataType type) { return this; }

        public byte[] serialize(RowData row) {
            if (row.getString(1).toString().equals("bad")) {
                throw new RuntimeException("cannot encode");
            }
            return (row.getInt(0) + "," + row.getString(1)).getBytes();
        }
    }

    /** A failed flush writes the rows before the bad one, and discards those after it. */
    static class Buffer implements SinkWriter<RowData>, java.io.Serializable {
        final String path;
        final int capacity;
        final List<String> lines = new ArrayList<>();

        Buffer(String path, int capacity) {
            this.path = path;
            this.capacity = capacity;
        }

        public void close() {}

        public void write(RowData row, SinkWriter.Context context) throws IOException {
            lines.add(row.getRowKind().shortString() + "," + row.getInt(0) + "," + row.getString(1));
            if (lines.size() == capacity) {
                flush(false);
            }
        }

        public void flush(boolean isEndOfInput) throws IOException {
            List<String> sent = List.copyOf(lines);
            lines.clear();
            for (String line : sent) {
                if (line.endsWith("bad") || line.endsWith("down")) {
                    throw new IOException(new SQLException("cannot write", line.endsWith("bad") ? "23514" : "08006"));
                }
                Files.writeString(Path.of(path), line + "\n", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
            }
        }
    }

    static class PlainSink implements Sink<RowData> {
        final Buffer buffer;

        PlainSink(Buffer buffer) { this.buffer = buffer; }
        public SinkWriter<RowData> createWriter(WriterInitContext context) { return buffer; }
    }

    static class PartitionedSink extends PlainSink implements SupportsPreWriteTopology<RowData> {
        PartitionedSink(Buffer buffer) { super(buffer); }

        public DataStream<RowData> addPreWriteTopology(DataStream<RowData> rows) {
            return rows.partitionCustom((Integer id, int writers) -> id % writers, (RowData row) -> row.getInt(0));
        }
    }

    static class PlainFunction implements SinkFunction<RowData> {
        final Buffer buffer;

        PlainFunction(Buffer buffer) { this.buffer = buffer; }
        public void invoke(RowData row, SinkFunction.Context context) throws IOException { buffer.write(row, null); }
        public void finish() throws IOException { buffer.flush(true); }
    }

    static class FlushingFunction extends PlainFunction implements CheckpointedFunction {
        FlushingFunction(Buffer buffer) { super(buffer); }
        public void initializeState(FunctionInitializationContext context) {}
        public void snapshotState(FunctionSnapshotContext context) throws IOException { buffer.flush(false); }
    }
}
