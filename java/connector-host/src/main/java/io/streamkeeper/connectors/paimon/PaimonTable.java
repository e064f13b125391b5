package io.streamkeeper.connectors.paimon;

import io.streamkeeper.connectors.LakeTable;
import io.streamkeeper.connectors.RowWriter;
import io.streamkeeper.connectors.SinkCommitter;
import io.streamkeeper.connectors.WriterThread;
import java.lang.reflect.Field;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.paimon.CoreOptions;
import org.apache.paimon.flink.sink.FlinkTableSinkBase;
import org.apache.paimon.table.FileStoreTable;

/** Writes a Paimon table through Paimon's core API. The connector's factory has loaded the table and its options. */
public final class PaimonTable implements LakeTable {
    /** The options that only the operators of Paimon's Flink sink implement, each with the values that need them. */
    private static final Map<String, String> UNSUPPORTED_OPTIONS = Map.of(
            "log.system", "(?!none$).+",
            "partition.idle-time-to-done", ".+",
            "partition.end-input-to-done", "true",
            "sink.savepoint.auto-tag", "true",
            "tag.automatic-creation", "batch");
    /** A writer waits for its compaction beyond this. With Paimon's default, it does so after three checkpoints. */
    private static final int MAX_SORTED_RUNS = 1000;
    private static final long MAX_BUFFER_BYTES = 256 << 20;
    private static final long MIN_TABLE_SHARE_BYTES = 1 << 20;

    private final FileStoreTable table;

    public PaimonTable(DynamicTableSink sink) throws ReflectiveOperationException {
        Field field = FlinkTableSinkBase.class.getDeclaredField("table");
        field.setAccessible(true);
        Object loaded = sink instanceof FlinkTableSinkBase ? field.get(sink) : null;
        if (!(loaded instanceof FileStoreTable)) {
            throw new ValidationException("only append tables and primary key tables can be written");
        }
        table = (FileStoreTable) loaded;
    }

    @Override
    public boolean mergesRows() {
        return table.coreOptions().mergeEngine() != CoreOptions.MergeEngine.DEDUPLICATE;
    }

    @Override
    public void validate(Insert insert) {
        UNSUPPORTED_OPTIONS.forEach((key, pattern) -> {
            String value = table.options().getOrDefault(key, "");
            if (value.matches("(?i)" + pattern)) {
                throw new ValidationException(String.format("'%s' = '%s' needs Flink's runtime: remove it with "
                        + "ALTER TABLE ... RESET, or run this job on Flink", key, value));
            }
        });

        boolean retainsPartitions =
                table.coreOptions().dynamicPartitionOverwrite() || !insert.staticPartition.isEmpty();
        if (insert.overwrites && retainsPartitions && BucketRouter.isCrossPartition(table)) {
            throw new ValidationException("INSERT OVERWRITE could leave a key in two partitions, because the primary "
                    + "key lacks a partition column: overwrite the whole table, without PARTITION and with "
                    + "'dynamic-partition-overwrite' = 'false'");
        }
    }

    @Override
    public RowWriter createWriter(
            Insert insert, boolean replacesContents, List<WriterThread> threads, List<byte[]> restored, int sinkCount)
            throws Exception {
        FileStoreTable tuned = table.copyWithoutTimeTravel(defaultOptions(threads.size(), sinkCount));
        return new PaimonWriter(tuned, insert, replacesContents, threads, WriterState.restore(table, restored));
    }

    /** Makes compaction asynchronous, and fits the buffers into the heap, unless the user has set these options. */
    private Map<String, String> defaultOptions(int writerCount, int sinkCount) {
        long bufferBytes = Math.min(MAX_BUFFER_BYTES, Runtime.getRuntime().maxMemory() / 4 / writerCount);
        long tableShareBytes = Math.max(MIN_TABLE_SHARE_BYTES, bufferBytes / Math.max(4, sinkCount));
        // An append table holds its row group until the checkpoint, outside of the write buffer.
        long rowGroupBytes = table.primaryKeys().isEmpty() ? tableShareBytes : bufferBytes / 4;
        Map<String, String> defaults = new HashMap<>(Map.of(
                "num-sorted-run.stop-trigger", String.valueOf(MAX_SORTED_RUNS),
                "sort-spill-threshold", "10",
                "write-buffer-size", String.valueOf(bufferBytes),
                "lookup.cache-max-memory-size", String.valueOf(tableShareBytes),
                "parquet.block.size", String.valueOf(rowGroupBytes)));
        defaults.keySet().removeAll(table.options().keySet());

        // The key index is rebuilt by a batch read, which may omit the files that still wait for their compaction.
        CoreOptions options = table.coreOptions();
        boolean mustWait = BucketRouter.isCrossPartition(table) && options.batchScanSkipLevel0();
        if (!mustWait && !options.toConfiguration().contains(CoreOptions.LOOKUP_WAIT)) {
            defaults.put(CoreOptions.LOOKUP_WAIT.key(), "false");
        }
        return defaults;
    }

    @Override
    public SinkCommitter createCommitter(boolean isRecovery) {
        return new PaimonCommitter(table, isRecovery);
    }

    /** Distinguishes a table from a dropped one at the same location, and survives a rename. */
    static long createdAt(FileStoreTable table) {
        return table.schemaManager().schema(0).timeMillis();
    }
}
