package io.streamkeeper.connectors;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import org.apache.flink.api.connector.source.ReaderInfo;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceEvent;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceSplit;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.api.connector.source.SplitsAssignment;
import org.apache.flink.core.io.SimpleVersionedSerialization;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.metrics.groups.SplitEnumeratorMetricGroup;
import org.apache.flink.metrics.groups.UnregisteredMetricsGroup;

/**
 * Runs a FLIP-27 source: the enumerator on the main thread, and each reader on a thread of its own.
 *
 * <p>A snapshot takes the enumerator's state, and then each reader's through its mailbox, so each split is in exactly
 * one of them. Readers then wait until the state has been sent, so that it covers exactly the rows before it.
 */
final class SourceHost implements Role, SplitEnumeratorContext<SourceSplit> {
    /** Flink 2.2 and later: the enumerator takes restored splits back, and assigns them anew. */
    private static final String REASSIGNS = "org.apache.flink.api.connector.source.SupportsSplitReassignmentOnRecovery";

    final ScanPlan plan;
    final ClassLoader userClasses = TableDefinition.classLoader();
    final Channel channel;
    final Mailbox mailbox;
    final SplitEnumerator<SourceSplit, Object> enumerator;
    private final List<ReaderHost> readers = new ArrayList<>();
    private final Map<Integer, ReaderInfo> registered = new ConcurrentHashMap<>();
    private final Set<Integer> withoutMoreSplits = ConcurrentHashMap.newKeySet();
    private final ScheduledExecutorService discovery = Executors.newSingleThreadScheduledExecutor();
    private final int parallelism;
    private final boolean hasDeadLetters;
    private long snapshotId;
    private int finishedReaders;

    SourceHost(Input in, Channel channel, Mailbox mailbox) throws Exception {
        this.channel = channel;
        this.mailbox = mailbox;
        plan = new ScanPlan(in);
        parallelism = plan.parallelism.orElse(Math.min(in.count(), Runtime.getRuntime().availableProcessors()));
        byte[] stored = in.bytes();
        SourceState state = stored.length == 0 ? null : SourceState.decode(stored);
        hasDeadLetters = in.flag();
        if (hasDeadLetters) {
            skippingSource().ifPresent(source -> plan.source = source);
        }
        for (int i = 0; i < parallelism; i++) {
            readers.add(new ReaderHost(this, i));
        }
        if (state == null) {
            enumerator = plan.source.createEnumerator(this);
        } else {
            snapshotId = state.id;
            enumerator = plan.source.restoreEnumerator(this,
                    Versioned.read(plan.source.getEnumeratorCheckpointSerializer(), List.of(state.enumerator)).get(0));
        }
        enumerator.start();
        for (int i = 0; i < parallelism; i++) {
            register(i, state);
        }
        // Readers request their first splits when they start. None may read before all have theirs: a split that came
        // later could be behind the watermark.
        for (ReaderHost reader : readers) {
            reader.start().get();
        }
        mailbox.drain();
        channel.send(Tag.DONE);
        readers.forEach(ReaderHost::beginReading);
    }

    private Optional<Source<Object, SourceSplit, Object>> skippingSource() {
        // The update that corrects a bad row has it as its old row, and would be skipped too.
        return plan.hasOldRows ? Optional.empty() : SkippingDeserializer.install(plan.source, channel);
    }

    @Override
    public String badRowRemedy() {
        if (!hasDeadLetters && skippingSource().isPresent()) {
            return "\nTo continue without the records that the format rejects, set 'table.exec.dead-letter-table'";
        }
        return "\nThe connector cannot skip this row alone, so it cannot be a dead letter: declare the column as "
                + "STRING and cast it in the query, or set the format's 'ignore-parse-errors'";
    }

    private void register(int reader, SourceState state) throws Exception {
        List<SourceSplit> splits = state == null
                ? List.of() : Versioned.read(plan.source.getSplitSerializer(), state.splitsOf(reader, parallelism));
        boolean hasAssignedAll = state != null && state.hasAssignedAll;
        readers.get(reader).announce(splits);
        if (!hasAssignedAll && reassignsSplits()) {
            Method create = ReaderInfo.class.getMethod("createReaderInfo", int.class, String.class, List.class);
            registered.put(reader, (ReaderInfo) create.invoke(null, reader, ReaderHost.HOST_NAME, splits));
        } else {
            readers.get(reader).addSplits(splits);
            registered.put(reader, new ReaderInfo(reader, ReaderHost.HOST_NAME));
        }
        enumerator.addReader(reader);
        // Some restored enumerators, such as Kafka's, do not repeat the signal, and a bounded job would never end.
        if (hasAssignedAll) {
            signalNoMoreSplits(reader);
        }
    }

    private boolean reassignsSplits() {
        try {
            return Class.forName(REASSIGNS).isInstance(plan.source);
        } catch (ClassNotFoundException earlierFlink) {
            return false;
        }
    }

    @Override
    public void handle(byte tag, Input payload) throws Exception {
        if (tag == Tag.SNAPSHOT) {
            snapshot(++snapshotId);
        } else {
            long completed = payload.number();
            enumerator.notifyCheckpointComplete(completed);
            readers.forEach(reader -> reader.post(source -> source.notifyCheckpointComplete(completed)));
        }
    }

    private void snapshot(long id) throws Exception {
        byte[] enumerated = SimpleVersionedSerialization.writeVersionAndSerialize(
                plan.source.getEnumeratorCheckpointSerializer(), enumerator.snapshotState(id));
        boolean hasAssignedAll = withoutMoreSplits.size() == parallelism;
        CountDownLatch sent = new CountDownLatch(1);
        List<CompletableFuture<List<byte[]>>> pending = new ArrayList<>();
        readers.forEach(reader -> pending.add(reader.snapshot(id, sent)));
        List<List<byte[]>> splits = new ArrayList<>();
        try {
            for (CompletableFuture<List<byte[]>> reader : pending) {
                splits.add(reader.get());
            }
            SourceState state = new SourceState(id, enumerated, hasAssignedAll, splits);
            channel.send(Tag.STATE, new Output().number(id).bytes(state.encode()));
        } finally {
            sent.countDown();
        }
    }

    void onReaderFinished() {
        if (++finishedReaders == parallelism) {
            channel.send(Tag.FINISHED);
        }
    }

    @Override
    public void close() throws Exception {
        discovery.shutdownNow();
        readers.forEach(ReaderHost::close);
        enumerator.close();
        for (ReaderHost reader : readers) {
            reader.join();
        }
    }

    @Override
    public SplitEnumeratorMetricGroup metricGroup() {
        return UnregisteredMetricsGroup.createSplitEnumeratorMetricGroup();
    }

    @Override
    public void sendEventToSourceReader(int reader, SourceEvent event) {
        SourceEvent copy = Copies.of(event, userClasses);
        readers.get(reader).post(source -> source.handleSourceEvents(copy));
    }

    @Override
    public int currentParallelism() {
        return parallelism;
    }

    @Override
    public Map<Integer, ReaderInfo> registeredReaders() {
        return Collections.unmodifiableMap(registered);
    }

    @Override
    public void assignSplits(SplitsAssignment<SourceSplit> assignment) {
        Map<Integer, List<SourceSplit>> copies = new HashMap<>();
        assignment.assignment().forEach((reader, splits) -> copies.put(reader, copy(splits)));
        // All of them hold back the watermark before any is read.
        copies.forEach((reader, splits) -> readers.get(reader).announce(splits));
        copies.forEach((reader, splits) -> readers.get(reader).addSplits(splits));
    }

    /** In Flink an enumerator and a reader never share a split object, and some splits are mutable. */
    private List<SourceSplit> copy(List<SourceSplit> splits) {
        try {
            SimpleVersionedSerializer<SourceSplit> serializer = plan.source.getSplitSerializer();
            return Versioned.read(serializer, Versioned.write(serializer, splits));
        } catch (IOException e) {
            throw new UncheckedIOException("cannot serialize a split", e);
        }
    }

    @Override
    public void signalNoMoreSplits(int reader) {
        withoutMoreSplits.add(reader);
        readers.get(reader).post(SourceReader::notifyNoMoreSplits);
    }

    @Override
    public <T> void callAsync(Callable<T> call, BiConsumer<T, Throwable> handler) {
        discovery.execute(() -> callAndPost(call, handler));
    }

    @Override
    public <T> void callAsync(Callable<T> call, BiConsumer<T, Throwable> handler, long delayMs, long periodMs) {
        discovery.scheduleAtFixedRate(() -> callAndPost(call, handler), delayMs, periodMs, TimeUnit.MILLISECONDS);
    }

    private <T> void callAndPost(Callable<T> call, BiConsumer<T, Throwable> handler) {
        try {
            T result = call.call();
            mailbox.post(() -> handler.accept(result, null));
        } catch (Throwable failure) {
            mailbox.post(() -> handler.accept(null, failure));
        }
    }

    @Override
    public void runInCoordinatorThread(Runnable action) {
        mailbox.post(action::run);
    }
}
