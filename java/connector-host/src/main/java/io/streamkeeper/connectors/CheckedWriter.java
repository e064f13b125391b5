package io.streamkeeper.connectors;

import java.util.List;
import org.apache.flink.table.data.RowData;

/**
 * Writes one batch, so that its errors can be attributed to its rows. It stops at the first row that the writer rejects
 * without harm, and throws any other error.
 *
 * <p>Invariant: a {@linkplain RowWriter#isReplaceable replaceable} writer has flushed all rows that count as written.
 */
final class CheckedWriter {
    private final RowWriter writer;
    private final Mailbox mailbox;
    private int writtenCount;
    /** Null unless the row after the written ones was rejected. */
    private Exception rejection;

    CheckedWriter(RowWriter writer, Mailbox mailbox) {
        this.writer = writer;
        this.mailbox = mailbox;
    }

    /** A null stands for a row that the sink does not need. */
    void write(List<RowData> rows) throws Exception {
        for (RowData row : rows) {
            if (row != null && !tryWrite(row)) {
                return;
            }
            mailbox.drain();
            writtenCount++;
        }

        writer.onBatchEnd();
        if (writer.isReplaceable()) {
            flush();
        }
    }

    private boolean tryWrite(RowData row) throws Exception {
        try {
            writer.write(row);
            return true;
        } catch (Exception error) {
            // A flush can reveal that the writer is not replaceable, so that is tested again.
            if (!isHarmless(error) || !failsAlone(row, error) || !isHarmless(error)) {
                throw error;
            }
            rejection = error;
            return false;
        }
    }

    /** Half a row would corrupt a transaction, but a format fails before anything is written. */
    private boolean isHarmless(Exception error) {
        return writer.isReplaceable() ? Errors.isRejection(error) : Errors.isEncodingError(error);
    }

    /** Whether the error recurs with an empty buffer, and leaves the writer usable. */
    private boolean failsAlone(RowData row, Exception error) throws Exception {
        if (!flush()) {
            return false;
        }
        try {
            writer.write(row);
            return false;
        } catch (Exception repeated) {
            return Errors.summary(repeated).equals(Errors.summary(error)) && flush();
        }
    }

    private boolean flush() throws Exception {
        boolean hasFlushed = writer.flush();
        // A writer may report a failed write through its mailbox.
        mailbox.drain();
        return hasFlushed;
    }

    void describeOutcome(Output response) {
        response.count(writtenCount).text(rejection == null ? "" : Errors.summary(rejection));
    }

    void throwRejection() throws Exception {
        if (rejection != null) {
            throw rejection;
        }
    }
}
