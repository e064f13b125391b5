package io.streamkeeper.connectors;

import java.util.List;
import java.util.concurrent.Callable;
import org.apache.flink.table.data.RowData;

/** What Flink runs in one subtask of a sink: a writer and its committer. Each call is queued for their thread. */
final class SinkSubtask {
    private final WriterThread thread;
    /** Null unless the sink has a committer. */
    private SinkCommitter committer;
    /** Null in a process that only commits. */
    private RowWriter writer;
    private long watermark = Long.MIN_VALUE;
    private boolean hasInputEnded;

    SinkSubtask(WriterThread thread, Callable<SinkCommitter> committers, Callable<RowWriter> writers) throws Exception {
        this.thread = thread;
        thread.submit(() -> {
            committer = committers.call();
            writer = writers.call();
        });
    }

    void advance(long next) throws Exception {
        if (next > watermark) {
            watermark = next;
            thread.submit(() -> writer.onWatermark(next));
        }
    }

    void write(List<RowData> rows) throws Exception {
        thread.submit(() -> {
            for (RowData row : rows) {
                writer.write(row);
                thread.mailbox.drain();
            }
            writer.onBatchEnd();
        });
    }

    /** The result is complete once the thread is idle. */
    CheckedWriter writeChecked(List<RowData> rows) throws Exception {
        CheckedWriter checked = new CheckedWriter(writer, thread.mailbox);
        thread.submit(() -> checked.write(rows));
        return checked;
    }

    boolean isReplaceable() {
        return writer != null && writer.isReplaceable();
    }

    /** The result has the committables and the state, once the thread is idle. */
    Output snapshot(long checkpoint, boolean isEndOfInput) throws Exception {
        Output result = new Output();
        thread.submit(() -> {
            result.list(hasInputEnded ? List.of() : writer.prepareCommit(isEndOfInput));
            hasInputEnded = isEndOfInput;
            // A writer may report a failed write through its mailbox, which must fail this checkpoint.
            thread.mailbox.drain();
            result.bytes(writer.snapshot(checkpoint));
        });
        return result;
    }

    void commit(long checkpoint, List<byte[]> committables) throws Exception {
        thread.submit(() -> {
            if (committer != null) {
                committer.commit(committables);
            }
            if (writer != null) {
                writer.onCheckpointComplete(checkpoint);
            }
        });
    }

    void close() throws Exception {
        thread.submit(() -> {
            try {
                if (writer != null) {
                    writer.close();
                }
            } finally {
                if (committer != null) {
                    committer.close();
                }
            }
        });
    }
}
