import java.util.ArrayDeque;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import org.apache.flink.table.api.ValidationException;

/**
 * Evaluates an AsyncScalarFunction on the rows of one request, with a limited number of calls in flight.
 *
 * <p>As in Flink, `eval` runs only on the worker's thread, results keep the order of their rows, any exception is retried, and a row's timeout
 * includes its retries.
 */
final class AsyncCalls {
    private final Call call;
    private final Object[][] columns;
    private final int concurrency, maxRetries;
    private final long timeoutMillis, retryDelayMillis;

    /** Rows whose current attempt has ended. The function's threads add to it. */
    private final LinkedBlockingQueue<Row> completed = new LinkedBlockingQueue<Row>();
    /** Rows that wait for a retry, in the order in which they are due. */
    private final ArrayDeque<Row> delayed = new ArrayDeque<Row>();

    /** The options are the concurrency, the timeout, the number of retries and the retry delay; times are in milliseconds. */
    AsyncCalls(Call call, Object[][] columns, String[] options) {
        this.call = call;
        this.columns = columns;
        concurrency = Integer.parseInt(options[0]);
        timeoutMillis = Long.parseLong(options[1]);
        maxRetries = Integer.parseInt(options[2]);
        retryDelayMillis = Long.parseLong(options[3]);
    }

    void evaluate(int count) throws Throwable {
        Row[] rows = new Row[count];
        int started = 0, finished = 0, emitted = 0;
        while (emitted < count) {
            for (; started < count && started - finished < concurrency; started++) {
                rows[started] = new Row(started, completed);
                attempt(rows[started]);
            }
            // The first row that was not emitted is the oldest one without a result.
            Row row = awaitAttempt(rows[emitted]);
            if (row.error == null) {
                row.isDone = true;
                finished++;
            } else if (row.retries++ < maxRetries) {
                row.failedAt = now();
                delayed.add(row);
            } else {
                throw row.error;
            }
            for (; emitted < started && rows[emitted].isDone; emitted++) {
                call.give(rows[emitted].value);
            }
        }
    }

    /** Waits until any attempt ends, and starts the retries that become due meanwhile. */
    private Row awaitAttempt(Row oldest) throws Throwable {
        while (true) {
            long wait = timeoutMillis == 0 ? Long.MAX_VALUE : timeoutMillis - (now() - oldest.startedAt);
            if (wait <= 0 && completed.isEmpty()) {
                throw new ValidationException(
                        "the asynchronous call timed out after " + timeoutMillis + " ms ('table.exec.async-scalar.timeout')", oldest.error);
            }
            if (!delayed.isEmpty()) {
                long untilRetry = retryDelayMillis - (now() - ((Row) delayed.peek()).failedAt);
                if (untilRetry <= 0) {
                    attempt((Row) delayed.poll());
                }
                wait = Math.min(wait, untilRetry);
            }
            Row row = (Row) completed.poll(wait, TimeUnit.MILLISECONDS);
            if (row != null) {
                return row;
            }
        }
    }

    private void attempt(Row row) throws Throwable {
        CompletableFuture future = new CompletableFuture();
        future.whenComplete(row);
        try {
            call.invoke(columns, row.index, future);
        } catch (Exception error) {
            future.completeExceptionally(error);
        }
    }

    private static long now() {
        return System.nanoTime() / 1000000L;
    }

    private static final class Row implements BiConsumer {
        final int index;
        final long startedAt = System.nanoTime() / 1000000L;
        private final LinkedBlockingQueue<Row> completed;
        volatile Object value;
        volatile Throwable error;
        int retries;
        long failedAt;
        boolean isDone;

        Row(int index, LinkedBlockingQueue<Row> completed) {
            this.index = index;
            this.completed = completed;
        }

        public void accept(Object result, Object failure) {
            Throwable thrown = (Throwable) failure;
            value = result;
            error = thrown instanceof CompletionException && thrown.getCause() != null ? thrown.getCause() : thrown;
            completed.add(this);
        }
    }
}
