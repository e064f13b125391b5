package io.streamkeeper.connectors;

import io.streamkeeper.connectors.LegacySource.Split;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.SourceOutput;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.core.io.InputStatus;
import org.apache.flink.table.data.RowData;

/** Reads the splits of a {@link LegacySource}, one at a time. */
abstract class LegacyReader implements SourceReader<RowData, Split> {
    private final SourceReaderContext context;
    private final Deque<Split> waiting = new ArrayDeque<>();
    private CompletableFuture<Void> assigned = new CompletableFuture<>();
    private boolean hasAllSplits;
    /** The id of the open split, or null. */
    private String current;
    private SourceOutput<RowData> currentOutput;

    LegacyReader(SourceReaderContext context) {
        this.context = context;
    }

    abstract void openSplit(byte[] content) throws Exception;

    /** Emits at most one row. Closes the split before it returns {@code END_OF_INPUT}. */
    abstract InputStatus pollSplit(SourceOutput<RowData> output) throws Exception;

    abstract CompletableFuture<Void> splitAvailability();

    /** The content with which the open split continues after the rows emitted so far. */
    abstract byte[] snapshotSplit(long checkpoint) throws Exception;

    final boolean hasOpenSplit() {
        return current != null;
    }

    @Override
    public void start() {
        requestSplit();
    }

    private void requestSplit() {
        if (waiting.isEmpty() && !hasAllSplits) {
            assigned = new CompletableFuture<>();
            context.sendSplitRequest();
        }
    }

    @Override
    public void addSplits(List<Split> splits) {
        waiting.addAll(splits);
        assigned.complete(null);
    }

    @Override
    public void notifyNoMoreSplits() {
        hasAllSplits = true;
        assigned.complete(null);
    }

    @Override
    public InputStatus pollNext(ReaderOutput<RowData> output) throws Exception {
        if (current == null) {
            if (waiting.isEmpty()) {
                return hasAllSplits ? InputStatus.END_OF_INPUT : InputStatus.NOTHING_AVAILABLE;
            }
            Split split = waiting.remove();
            openSplit(split.content);
            current = split.id;
            currentOutput = output.createOutputForSplit(current);
        }

        InputStatus status = pollSplit(currentOutput);
        if (status != InputStatus.END_OF_INPUT) {
            return status;
        }
        output.releaseOutputForSplit(current);
        current = null;
        requestSplit();
        return InputStatus.MORE_AVAILABLE;
    }

    @Override
    public CompletableFuture<Void> isAvailable() {
        return current == null ? assigned : splitAvailability();
    }

    @Override
    public List<Split> snapshotState(long checkpoint) {
        List<Split> splits = new ArrayList<>(waiting);
        if (current != null) {
            try {
                splits.add(0, new Split(current, snapshotSplit(checkpoint)));
            } catch (Exception e) {
                throw new IllegalStateException("cannot take a snapshot of the source", e);
            }
        }
        return splits;
    }
}
