package io.streamkeeper.connectors;

import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.connector.source.ScanTableSource;
import org.apache.flink.table.types.DataType;
import org.apache.flink.types.RowKind;

/** Answers the planner's questions about a table. It opens no reader or writer. */
final class Planning {
    private Planning() {}

    static Output respond(byte tag, Input request) throws Exception {
        switch (tag) {
            case Tag.DESCRIBE:
                return describe(new TableDefinition(request));
            case Tag.CHECK_SOURCE:
                return new Output().flag(new ScanPlan(request).source.getBoundedness() == Boundedness.BOUNDED);
            case Tag.CHECK_SINK:
                return checkSink(new SinkPlan(request));
            case Tag.CHECK_LOOKUP:
                new LookupPlan(request);
                return new Output();
            default:
                throw new IllegalArgumentException("unknown request " + (char) tag);
        }
    }

    /** The planner does not know yet whether the table is read or written, and its options may suit only one. */
    private static Output describe(TableDefinition table) {
        table.checkConnector();
        return new Output().raw(attempt(() -> describeSource(table), false))
                .raw(attempt(() -> describeSink(table), true));
    }

    private static Output attempt(Supplier<Output> description, boolean reportsError) {
        try {
            return new Output().flag(true).raw(description.get());
        } catch (RuntimeException | LinkageError e) {
            // The error of a source is reported when the planner creates it.
            return reportsError ? new Output().flag(false).text(Errors.summary(e)) : new Output().flag(false);
        }
    }

    private static Output describeSource(TableDefinition table) {
        DynamicTableSource source = table.createSource();
        Output out = changes(source instanceof ScanTableSource
                ? ((ScanTableSource) source).getChangelogMode() : ChangelogMode.insertOnly());
        Map<String, DataType> metadata = Projection.readableMetadata(source);
        List<String> keys = table.metadata.stream().map(TableDefinition::keyOf).filter(metadata::containsKey)
                .collect(Collectors.toList());
        out.count(keys.size());
        keys.forEach(key -> out.text(key).text(metadata.get(key).getLogicalType().asSerializableString()));
        return out;
    }

    private static Output describeSink(TableDefinition table) {
        DynamicTableSink sink = table.createSink();
        Optional<LakeTable> lakeTable = LakeAdapters.adapt(sink);
        boolean mergesRows = lakeTable.isPresent() && lakeTable.get().mergesRows();
        return acceptedChanges(sink).flag(lakeTable.isPresent()).flag(mergesRows);
    }

    private static Output checkSink(SinkPlan plan) {
        return new Output().flag(plan.commits()).flag(plan.isGathered()).count(plan.configuredWriters());
    }

    private static Output acceptedChanges(DynamicTableSink sink) {
        try {
            return changes(sink.getChangelogMode(ChangelogMode.all()));
        } catch (IllegalStateException | IllegalArgumentException | ValidationException updatesRejected) {
            // Some sinks, such as JDBC's without a primary key, throw instead of returning what they accept.
            return changes(sink.getChangelogMode(ChangelogMode.insertOnly()));
        }
    }

    private static Output changes(ChangelogMode mode) {
        return new Output().flag(!mode.containsOnly(RowKind.INSERT)).flag(isUpsert(mode));
    }

    static boolean isUpsert(ChangelogMode mode) {
        return mode.contains(RowKind.UPDATE_AFTER) && !mode.contains(RowKind.UPDATE_BEFORE);
    }
}
