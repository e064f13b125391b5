package com.acme;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.*;
import java.util.*;
import org.apache.flink.api.common.io.GenericInputFormat;
import org.apache.flink.api.common.serialization.*;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.common.typeutils.base.*;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.configuration.*;
import org.apache.flink.connector.datagen.source.DataGeneratorSource;
import org.apache.flink.connector.datagen.source.GeneratorFunction;
import org.apache.flink.core.io.GenericInputSplit;
import org.apache.flink.streaming.api.functions.sink.legacy.TwoPhaseCommitSinkFunction;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.format.DecodingFormat;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.sink.legacy.SinkFunctionProvider;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.connector.source.InputFormatProvider;
import org.apache.flink.table.connector.source.LookupTableSource;
import org.apache.flink.table.connector.source.ScanTableSource;
import org.apache.flink.table.connector.source.SourceProvider;
import org.apache.flink.table.connector.source.lookup.LookupFunctionProvider;
import org.apache.flink.table.data.*;
import org.apache.flink.table.factories.*;
import org.apache.flink.table.functions.LookupFunction;
import org.apache.flink.table.types.DataType;

/** The connector 'ledger': a legacy two-phase sink function that commits its first column by renaming files. */
public class Ledger implements DynamicTableSinkFactory {
    public String factoryIdentifier() { return "ledger"; }
    public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
    public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }

    public DynamicTableSink createDynamicTableSink(Context context) {
        Map<String, String> options = context.getCatalogTable().getOptions();
        Transactions function = new Transactions(options.get("path"), options.get("password"));
        return new DynamicTableSink() {
            public ChangelogMode getChangelogMode(ChangelogMode requested) { return ChangelogMode.insertOnly(); }
            public SinkRuntimeProvider getSinkRuntimeProvider(Context context) { return SinkFunctionProvider.of(function); }
            public DynamicTableSink copy() { return this; }
            public String asSummaryString() { return "ledger"; }
        };
    }

    static class Transactions extends TwoPhaseCommitSinkFunction<RowData, String, Void> {
        final String directory;
        final String password;
        /** Only a deserialized copy has it. */
        transient StringBuilder lines;

        Transactions(String directory, String password) {
            super(StringSerializer.INSTANCE, VoidSerializer.INSTANCE);
            this.directory = directory;
            this.password = password;
        }

        private Object readResolve() { lines = new StringBuilder(); return this; }

        protected String beginTransaction() throws IOException {
            if (password != null) {
                System.out.println("trying " + password);
                throw new IOException("access denied for " + password);
            }
            return directory + "/" + UUID.randomUUID();
        }

        protected void invoke(String transaction, RowData row, Context context) { lines.append(row.getLong(0)).append('\n'); }

        protected void preCommit(String transaction) throws IOException {
            Files.writeString(Path.of(transaction + ".pending"), lines);
            lines.setLength(0);
        }

        protected void commit(String transaction) { new java.io.File(transaction + ".pending").renameTo(new java.io.File(transaction + ".done")); }
        protected void abort(String transaction) { new java.io.File(transaction + ".pending").delete(); }
    }

    /** The connector 'unshared': the numbers 1 to 4, from two readers or by lookup. It fails if they share an object. */
    public static class Unshared implements DynamicTableSourceFactory, ScanTableSource, LookupTableSource {
        public String factoryIdentifier() { return "unshared"; }
        public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
        public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }
        public DynamicTableSource createDynamicTableSource(DynamicTableFactory.Context context) { return this; }
        public ChangelogMode getChangelogMode() { return ChangelogMode.insertOnly(); }
        public DynamicTableSource copy() { return this; }
        public String asSummaryString() { return "unshared"; }

        public LookupRuntimeProvider getLookupRuntimeProvider(LookupContext context) { return LookupFunctionProvider.of(new Echo()); }

        public ScanRuntimeProvider getScanRuntimeProvider(ScanContext context) {
            return SourceProvider.of(new DataGeneratorSource<>(new Numbers(), 4, TypeInformation.of(RowData.class)), 2);
        }
    }

    /** Finds each key except -1 and -2, but only in a deserialized copy. */
    public static class Echo extends LookupFunction {
        transient boolean isCopy;

        private Object readResolve() { isCopy = true; return this; }
        public Collection<RowData> lookup(RowData key) {
            if (key.getLong(0) == -1) throw new NumberFormatException("a malformed row");
            if (key.getLong(0) == -2) throw new IllegalStateException("no service");
            return isCopy ? List.of(key) : List.of();
        }
    }

    static class Numbers implements GeneratorFunction<Long, RowData> {
        boolean isOpen;

        public synchronized void open(SourceReaderContext context) {
            if (isOpen) throw new IllegalStateException("two readers share one function");
            isOpen = true;
        }

        public RowData map(Long index) { return GenericRowData.of(index + 1); }
    }

    /** The connector 'lines': an input format that slowly reads the numbers in the file 'path', as three splits. */
    public static class Lines implements DynamicTableSourceFactory, ScanTableSource {
        String path;

        public String factoryIdentifier() { return "lines"; }
        public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
        public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }
        public ChangelogMode getChangelogMode() { return ChangelogMode.insertOnly(); }
        public ScanRuntimeProvider getScanRuntimeProvider(ScanContext context) { return InputFormatProvider.of(new LineFormat(path)); }
        public DynamicTableSource copy() { return this; }
        public String asSummaryString() { return "lines"; }

        public DynamicTableSource createDynamicTableSource(DynamicTableFactory.Context context) {
            path = context.getCatalogTable().getOptions().get("path");
            return this;
        }
    }

    static class LineFormat extends GenericInputFormat<RowData> {
        final String path;
        transient List<String> lines;
        int position;

        LineFormat(String path) { this.path = path; }

        public GenericInputSplit[] createInputSplits(int minimum) throws IOException { return super.createInputSplits(3); }
        public void openInputFormat() throws IOException { lines = Files.readAllLines(Path.of(path)); }
        public void open(GenericInputSplit split) { position = split.getSplitNumber(); }
        public boolean reachedEnd() { return position >= lines.size(); }

        public RowData nextRecord(RowData reused) {
            java.util.concurrent.locks.LockSupport.parkNanos(10_000_000);
            position += 3;
            return GenericRowData.of(Long.parseLong(lines.get(position - 3)));
        }
    }

    /** The format 'reversed': one string column with the message's text backwards. */
    public static class Reversed implements DeserializationFormatFactory {
        public String factoryIdentifier() { return "reversed"; }
        public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
        public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }

        public DecodingFormat<DeserializationSchema<RowData>> createDecodingFormat(DynamicTableFactory.Context context, ReadableConfig options) {
            return new DecodingFormat<>() {
                public ChangelogMode getChangelogMode() { return ChangelogMode.insertOnly(); }
                public DeserializationSchema<RowData> createRuntimeDecoder(DynamicTableSource.Context context, DataType type) { return new Decoder(); }
            };
        }
    }

    static class Decoder extends AbstractDeserializationSchema<RowData> {
        Decoder() { super(TypeInformation.of(RowData.class)); }

        public RowData deserialize(byte[] message) {
            return GenericRowData.of(StringData.fromString(new StringBuilder(new String(message, StandardCharsets.UTF_8)).reverse().toString()));
        }
    }
}
