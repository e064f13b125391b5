package io.streamkeeper.connectors;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceEvent;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.api.connector.source.SourceSplit;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.core.io.InputStatus;
import org.apache.flink.metrics.groups.SourceReaderMetricGroup;
import org.apache.flink.metrics.groups.UnregisteredMetricsGroup;
import org.apache.flink.util.SimpleUserCodeClassLoader;
import org.apache.flink.util.UserCodeClassLoader;
import org.apache.flink.util.function.ThrowingConsumer;

/** Runs one source reader on its own thread. Other threads reach the reader only through its mailbox. */
final class ReaderHost implements SourceReaderContext {
    static final String HOST_NAME = "localhost";

    private final SourceHost host;
    /** This reader's own copy of the source. */
    private final Source<Object, SourceSplit, Object> factory;
    private final int index;
    private final Thread thread;
    private final Mailbox mailbox;
    private final SplitOutputs output;
    private final List<SourceStep> steps = new ArrayList<>();
    /** Passes the reader's records through the steps to {@link #output}. */
    private ReaderOutput<Object> records;
    private final CompletableFuture<Void> started = new CompletableFuture<>();
    private volatile CompletableFuture<List<byte[]>> pendingSnapshot = new CompletableFuture<>();
    private volatile Throwable failure;
    private SourceReader<Object, SourceSplit> reader;
    /** The reader may have records. */
    private boolean isAvailable;
    private boolean isReading;
    private boolean isClosed;
    private CompletableFuture<Void> awaited;

    ReaderHost(SourceHost host, int index) {
        this.host = host;
        this.index = index;
        factory = Copies.of(host.plan.source, host.userClasses);
        thread = new Thread(this::run, "source-reader-" + index);
        mailbox = new Mailbox(thread);
        output = new SplitOutputs(host.channel, host.plan.projection.newWriter(), host.plan.isChangelog, index);
    }

    /** Creates and starts the reader, after it has received its restored splits. */
    CompletableFuture<Void> start() {
        post(created -> {
            created.start();
            started.complete(null);
        });
        thread.start();
        return started;
    }

    void beginReading() {
        post(source -> isReading = true);
    }

    void post(ThrowingConsumer<SourceReader<Object, SourceSplit>, Exception> action) {
        mailbox.post(() -> {
            action.accept(reader);
            isAvailable = true;
        });
    }

    /** Makes splits hold back the watermark. Called on the enumerator's thread. */
    void announce(List<SourceSplit> splits) {
        splits.forEach(split -> host.channel.send(Tag.SPLIT_ADDED, new Output().text(split.splitId())));
    }

    void addSplits(List<SourceSplit> splits) {
        if (!splits.isEmpty()) {
            post(source -> {
                splits.forEach(split -> output.add(split.splitId()));
                source.addSplits(splits);
            });
        }
    }

    /** Sends the rows so far, takes the splits' positions, and waits until the source's state has been sent. */
    CompletableFuture<List<byte[]>> snapshot(long id, CountDownLatch sent) {
        CompletableFuture<List<byte[]>> splits = new CompletableFuture<>();
        pendingSnapshot = splits;
        if (failure != null) {
            splits.completeExceptionally(failure);
        }
        post(source -> {
            output.flush();
            splits.complete(Versioned.write(factory.getSplitSerializer(), source.snapshotState(id)));
            sent.await();
        });
        return splits;
    }

    void close() {
        post(source -> isClosed = true);
    }

    void join() throws InterruptedException {
        thread.join();
    }

    private void run() {
        try {
            openSteps();
            reader = factory.createReader(this);
            while (!isClosed) {
                if (isReading && isAvailable && !mailbox.shouldInterrupt()) {
                    poll();
                } else {
                    mailbox.runNext();
                }
            }
            reader.close();
            for (SourceStep step : steps) {
                step.close();
            }
        } catch (Throwable e) {
            failure = e;
            started.completeExceptionally(e);
            pendingSnapshot.completeExceptionally(e);
            host.mailbox.post(() -> {
                throw new ExecutionException(e);
            });
        }
    }

    @SuppressWarnings("unchecked")
    private void openSteps() throws Exception {
        records = (ReaderOutput<Object>) (ReaderOutput<?>) output;
        for (SourceStep planned : host.plan.steps) {
            SourceStep step = Copies.of(planned, host.userClasses);
            records = step.open(new TaskContext(new TaskContext(), index, currentParallelism()), records);
            steps.add(step);
        }
    }

    private void poll() throws Exception {
        InputStatus status = reader.pollNext(records);
        if (status == InputStatus.MORE_AVAILABLE) {
            output.flushIfStale();
        } else if (status == InputStatus.END_OF_INPUT) {
            isReading = false;
            output.finish();
            host.mailbox.post(host::onReaderFinished);
        } else {
            awaitRecords();
        }
    }

    private void awaitRecords() {
        CompletableFuture<Void> available = reader.isAvailable();
        if (available.isDone()) {
            output.flushIfStale();
            return;
        }
        output.flush();
        isAvailable = false;
        // A reader may return the same future many times, which must not collect callbacks.
        if (available != awaited) {
            awaited = available;
            available.whenComplete((result, error) -> mailbox.post(() -> isAvailable = true));
        }
    }

    @Override
    public SourceReaderMetricGroup metricGroup() {
        return UnregisteredMetricsGroup.createSourceReaderMetricGroup();
    }

    @Override
    public Configuration getConfiguration() {
        return host.plan.configuration;
    }

    @Override
    public String getLocalHostName() {
        return HOST_NAME;
    }

    @Override
    public int getIndexOfSubtask() {
        return index;
    }

    @Override
    public int currentParallelism() {
        return host.currentParallelism();
    }

    @Override
    public void sendSplitRequest() {
        host.mailbox.post(() -> host.enumerator.handleSplitRequest(index, HOST_NAME));
    }

    @Override
    public void sendSourceEventToCoordinator(SourceEvent event) {
        SourceEvent copy = Copies.of(event, host.userClasses);
        host.mailbox.post(() -> host.enumerator.handleSourceEvent(index, copy));
    }

    @Override
    public UserCodeClassLoader getUserCodeClassLoader() {
        return SimpleUserCodeClassLoader.create(TableDefinition.classLoader());
    }
}
