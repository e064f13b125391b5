package io.streamkeeper.connectors;

import java.util.ArrayDeque;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.functions.AsyncLookupFunction;
import org.apache.flink.table.functions.FunctionContext;
import org.apache.flink.table.functions.LookupFunction;
import org.apache.flink.table.functions.UserDefinedFunction;

/** Looks up a batch of keys, and sends the matching rows, each followed by the index of its key. */
final class LookupHost implements Role {
    /** The defaults of Flink's {@code table.exec.async-lookup.buffer-capacity} and {@code .timeout}. */
    private static final int MAX_IN_FLIGHT = 100;
    private static final long TIMEOUT_MINUTES = 3;

    private final UserDefinedFunction function;
    private final Channel channel;
    private final ColumnReader[] keys;
    private final BatchWriter matches;
    private final Output keyIndices = new Output();

    LookupHost(Input in, Channel channel) throws Exception {
        LookupPlan plan = new LookupPlan(in);
        this.channel = channel;
        function = Copies.deployed(plan.function);
        keys = Arrays.stream(plan.keys).mapToObj(plan.projection::typeOf).map(ColumnReader::new)
                .toArray(ColumnReader[]::new);
        matches = plan.projection.newWriter();
        function.open(new FunctionContext(new TaskContext().runtimeContext()));
    }

    @Override
    public void handle(byte tag, Input batch) throws Exception {
        int count = batch.count();
        for (ColumnReader key : keys) {
            key.load(batch, count);
        }
        if (function instanceof LookupFunction) {
            for (int i = 0; i < count; i++) {
                RowData key = ColumnReader.row(keys, i);
                append(i, rowsOf(i, () -> ((LookupFunction) function).lookup(key)));
            }
        } else {
            lookUpConcurrently(count);
        }
        flush();
        channel.send(Tag.DONE);
    }

    private void lookUpConcurrently(int count) throws Exception {
        Queue<CompletableFuture<Collection<RowData>>> inFlight = new ArrayDeque<>();
        for (int done = 0; done < count; done++) {
            for (int next = done + inFlight.size(); next < count && inFlight.size() < MAX_IN_FLIGHT; next++) {
                inFlight.add(((AsyncLookupFunction) function).asyncLookup(ColumnReader.row(keys, next)));
            }
            try {
                append(done, rowsOf(done, () -> inFlight.remove().get(TIMEOUT_MINUTES, TimeUnit.MINUTES)));
            } catch (TimeoutException e) {
                throw new TimeoutException("an asynchronous lookup timed out after " + TIMEOUT_MINUTES + " minutes");
            }
        }
    }

    /** A key whose rows cannot be decoded is reported as a bad row, and has no rows. */
    private Collection<RowData> rowsOf(int key, Callable<Collection<RowData>> lookup) throws Exception {
        try {
            return lookup.call();
        } catch (Exception error) {
            if (!Errors.isDataError(error)) {
                throw error;
            }
            String values = Arrays.deepToString(Arrays.stream(keys).map(column -> column.get(key)).toArray());
            channel.send(Tag.BAD_ROW, new Output().text(Errors.withStackTrace(error)).text(values));
            return List.of();
        }
    }

    private void append(int key, Collection<RowData> rows) {
        for (RowData row : rows == null ? List.<RowData>of() : rows) {
            keyIndices.count(key);
            if (matches.append(row)) {
                flush();
            }
        }
    }

    private void flush() {
        if (!matches.isEmpty()) {
            channel.send(Tag.ROWS, matches.drainTo(new Output(), keyIndices));
        }
    }

    @Override
    public void close() throws Exception {
        function.close();
    }
}
