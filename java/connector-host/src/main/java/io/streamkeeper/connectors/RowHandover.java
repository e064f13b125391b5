package io.streamkeeper.connectors;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.function.Consumer;
import org.apache.flink.core.io.InputStatus;
import org.apache.flink.table.data.RowData;

/**
 * A bounded queue of rows from a source function's thread to its reader's.
 *
 * <p>The function holds its checkpoint lock while it waits for room. While the reader waits for that lock, it cannot
 * make room, so the bound is raised. Exceeding the raised bound is an error.
 */
final class RowHandover {
    private static final int MAX_ROWS = 1024;
    private static final int MAX_ROWS_DURING_LOCK_REQUEST = 1_000_000;

    private final Deque<RowData> rows = new ArrayDeque<>();
    private CompletableFuture<Void> available = new CompletableFuture<>();
    private boolean isLockRequested;
    private boolean isFinished;
    private Throwable failure;

    synchronized void restore(List<RowData> unemitted) {
        rows.addAll(unemitted);
    }

    synchronized void put(RowData row) throws InterruptedException {
        while (rows.size() >= MAX_ROWS && !isLockRequested) {
            wait();
        }
        if (rows.size() >= MAX_ROWS_DURING_LOCK_REQUEST) {
            throw Errors.needsRuntime("its source function emits over a million rows under one checkpoint lock");
        }
        rows.add(row);
        available.complete(null);
    }

    /** Ends the input. The cause is null if the function has returned normally. */
    synchronized void finish(Throwable cause) {
        isFinished = true;
        failure = cause;
        available.complete(null);
    }

    synchronized void setLockRequested(boolean isRequested) {
        isLockRequested = isRequested;
        notifyAll();
    }

    /** Emits the next row, outside this object's lock, because the output may block. */
    InputStatus poll(Consumer<RowData> output) throws ExecutionException {
        RowData row;
        synchronized (this) {
            if (failure != null) {
                throw new ExecutionException(failure);
            }
            row = rows.poll();
            if (row == null) {
                return isFinished ? InputStatus.END_OF_INPUT : InputStatus.NOTHING_AVAILABLE;
            }
            if (rows.size() == MAX_ROWS / 2) {
                notifyAll();
            }
        }
        output.accept(row);
        return InputStatus.MORE_AVAILABLE;
    }

    synchronized CompletableFuture<Void> availability() {
        if (rows.isEmpty() && !isFinished && available.isDone()) {
            available = new CompletableFuture<>();
        }
        return available;
    }

    /** The rows that have not been emitted. A function that has failed has no consistent state to store with them. */
    synchronized List<RowData> buffered() throws ExecutionException {
        if (failure != null) {
            throw new ExecutionException(failure);
        }
        return List.copyOf(rows);
    }
}
