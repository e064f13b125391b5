package io.streamkeeper.connectors;

import java.util.List;
import java.util.Map;

/**
 * A table that is written through its format's library, because the connector's own sink needs Flink's runtime. It has
 * a single {@link RowWriter}, which spreads the rows over its threads.
 */
public interface LakeTable {
    /** Whether the table combines the rows of a key, instead of retaining the latest. */
    boolean mergesRows();

    /** Throws a {@code ValidationException} unless the statement is supported. */
    void validate(Insert insert);

    /**
     * Creates the writer. If {@code replacesContents} is set, its first commit deletes all earlier rows.
     * {@code restored} has the state of the previous writer, if there was one. Up to {@code sinkCount} sinks share
     * the heap.
     */
    RowWriter createWriter(Insert insert, boolean replacesContents, List<WriterThread> threads, List<byte[]> restored,
            int sinkCount) throws Exception;

    /** {@code isRecovery} is set if the committables come from a checkpoint, and not from a running writer. */
    SinkCommitter createCommitter(boolean isRecovery);

    /** The mode of an INSERT statement. */
    final class Insert {
        public final boolean overwrites;
        public final boolean isBatch;
        public final Map<String, String> staticPartition;

        Insert(boolean overwrites, boolean isBatch, Map<String, String> staticPartition) {
            this.overwrites = overwrites;
            this.isBatch = isBatch;
            this.staticPartition = staticPartition;
        }
    }
}
