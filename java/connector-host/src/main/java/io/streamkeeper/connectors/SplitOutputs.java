package io.streamkeeper.connectors;

import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.SourceOutput;
import org.apache.flink.table.data.RowData;
import org.apache.flink.types.RowKind;

/**
 * Sends one reader's rows as batches, each of one split, and reports which splits hold back the watermark. The task
 * generates the watermarks from the rows.
 *
 * <p>A reader's last split ends only when the reader gets another or finishes. Until then it holds back the watermark,
 * as a reader without splits does in Flink: the next split may continue where this one ended.
 */
final class SplitOutputs implements ReaderOutput<RowData> {
    /** How long rows may wait for their batch to fill. */
    private static final long MAX_DELAY_NANOS = TimeUnit.MILLISECONDS.toNanos(20);

    private final Channel channel;
    private final BatchWriter batch;
    /** The row kinds of the batch; null for an insert-only source. */
    private final Output kinds;
    private final Output payload = new Output();
    private final Set<String> active = new LinkedHashSet<>();
    /** Stands for all splits of a reader that does not say which split a row is from. */
    private final String wholeReader;
    private boolean hidesSplits;
    private String lingering;
    private String batchSplit;
    private long batchStarted;

    SplitOutputs(Channel channel, BatchWriter batch, boolean isChangelog, int reader) {
        this.channel = channel;
        this.batch = batch;
        kinds = isChangelog ? new Output() : null;
        wholeReader = "$reader-" + reader;
    }

    /** Takes note of a split that was announced. */
    void add(String split) {
        if (hidesSplits) {
            end(split);
            return;
        }
        active.add(split);
        if (lingering != null && !lingering.equals(split)) {
            end(lingering);
        }
        lingering = null;
    }

    private void end(String split) {
        flush();
        channel.send(Tag.SPLIT_ENDED, new Output().text(split));
    }

    private void endAll() {
        active.forEach(this::end);
        active.clear();
        if (lingering != null) {
            end(lingering);
            lingering = null;
        }
    }

    void finish() {
        flush();
        endAll();
    }

    private void append(String split, RowData row) {
        if (!split.equals(batchSplit)) {
            flush();
            batchSplit = split;
        }
        if (batch.isEmpty()) {
            batchStarted = System.nanoTime();
        }
        if (kinds != null) {
            kinds.octet(row.getRowKind().toByteValue());
        } else if (row.getRowKind() != RowKind.INSERT && row.getRowKind() != RowKind.UPDATE_AFTER) {
            // A snapshot's rows may keep the kind with which they were written, as Paimon's do. Flink adds both kinds.
            throw new IllegalStateException("an insert-only source emitted a row of kind " + row.getRowKind());
        }
        if (batch.append(row)) {
            flush();
        }
    }

    void flush() {
        if (!batch.isEmpty()) {
            payload.clear();
            channel.send(Tag.ROWS, batch.drainTo(payload.text(batchSplit), kinds));
        }
    }

    void flushIfStale() {
        if (!batch.isEmpty() && System.nanoTime() - batchStarted > MAX_DELAY_NANOS) {
            flush();
        }
    }

    @Override
    public void collect(RowData row) {
        if (!hidesSplits) {
            channel.send(Tag.SPLIT_ADDED, new Output().text(wholeReader));
            endAll();
            active.add(wholeReader);
            hidesSplits = true;
        }
        append(wholeReader, row);
    }

    @Override
    public void collect(RowData row, long timestamp) {
        collect(row);
    }

    @Override
    public SourceOutput<RowData> createOutputForSplit(String split) {
        // A reader may create a split by itself.
        if (!hidesSplits && !active.contains(split)) {
            channel.send(Tag.SPLIT_ADDED, new Output().text(split));
            add(split);
        }
        return new SplitOutput(split);
    }

    @Override
    public void releaseOutputForSplit(String split) {
        if (!active.remove(split)) {
            return;
        }
        if (active.isEmpty()) {
            lingering = split;
        } else {
            end(split);
        }
    }

    // Watermarks and idleness follow from the table's WATERMARK clause and options, not from the connector.

    @Override
    public void emitWatermark(Watermark watermark) {}

    @Override
    public void markIdle() {}

    @Override
    public void markActive() {}

    private final class SplitOutput implements SourceOutput<RowData> {
        private final String split;

        SplitOutput(String split) {
            this.split = split;
        }

        @Override
        public void collect(RowData row) {
            append(hidesSplits ? wholeReader : split, row);
        }

        @Override
        public void collect(RowData row, long timestamp) {
            collect(row);
        }

        @Override
        public void emitWatermark(Watermark watermark) {}

        @Override
        public void markIdle() {}

        @Override
        public void markActive() {}
    }
}
