package io.streamkeeper.connectors;

import java.util.List;
import org.apache.flink.table.data.RowData;

/** One subtask's writer, whichever of Flink's sink interfaces it implements. */
public interface RowWriter {
    void write(RowData row) throws Exception;

    /** Rows refer to the buffer of their batch, so a writer that queues them should pass them on now. */
    default void onBatchEnd() throws Exception {}

    /** Passes the buffered rows on between checkpoints. Returns false if the sink's interface cannot do that. */
    default boolean flush() throws Exception {
        return false;
    }

    /** Whether a flush leaves no row in a transaction or in state, so that another writer can continue after it. */
    default boolean isReplaceable() {
        return false;
    }

    void onWatermark(long watermark) throws Exception;

    /** Flushes, and returns the serialized committables. It is not called again after the end of the input. */
    List<byte[]> prepareCommit(boolean isEndOfInput) throws Exception;

    /** Returns the state to restore from. It follows {@link #prepareCommit}. */
    byte[] snapshot(long checkpoint) throws Exception;

    void onCheckpointComplete(long checkpoint) throws Exception;

    void close() throws Exception;
}
