package io.streamkeeper.flink;

import java.io.IOException;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.SourceEvent;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.core.io.InputStatus;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** A subtask of a {@link ZnodeSource}. */
final class ZnodeReader<T> implements SourceReader<T, ZnodeSplit> {
    private static final Logger LOG = LoggerFactory.getLogger(ZnodeReader.class);

    private final ZooKeeperSettings settings;
    private final ZnodeSelection selection;
    private final ZnodeDecoder<T> decoder;
    private final Boundedness boundedness;
    /** Null if the source has no log. */
    private final LogRecovery recovery;
    /** Completes when the reader has the split, or knows that it gets none. */
    private final CompletableFuture<Void> assigned = new CompletableFuture<>();
    private final CompletableFuture<Void> never = new CompletableFuture<>();
    /** What earlier attempts of a bounded source have emitted. A snapshot has each path once. */
    private final Set<String> skippedPaths = new HashSet<>();
    /** What the last poll waits for. */
    private CompletableFuture<Void> available = assigned;
    /** Incomplete while the reader waits for a checkpoint to truncate the log. */
    private CompletableFuture<Void> truncated = CompletableFuture.completedFuture(null);
    private ZnodeSplit restored;
    private ZnodeWatch skippedValuesWatch;
    /** Null until the log is recovered. */
    private ZnodeEmitter<T> emitter;
    /** Starts after the replay, from the state that it leaves. */
    private ZnodeWatch watch;

    ZnodeReader(ZooKeeperSettings settings, ZnodeSelection selection, ZnodeDecoder<T> decoder, Boundedness boundedness,
            LogRecovery recovery) {
        this.settings = settings;
        this.selection = selection;
        this.decoder = decoder;
        this.boundedness = boundedness;
        this.recovery = recovery;
    }

    @Override
    public void start() {}

    @Override
    public void addSplits(List<ZnodeSplit> splits) {
        for (ZnodeSplit split : splits) {
            if (boundedness == Boundedness.BOUNDED) {
                split.emitted.forEach(znode -> skippedPaths.add(znode.path));
            }

            restored = split;
            assigned.complete(null);
        }
    }

    @Override
    public void notifyNoMoreSplits() {
        assigned.complete(null);
    }

    @Override
    public void handleSourceEvents(SourceEvent event) {
        recovery.jobManager.onResponse((LogEvents.Response) event);
    }

    @Override
    public InputStatus pollNext(ReaderOutput<T> output) throws Exception {
        if (restored == null) {
            return assigned.isDone() ? pollWithoutSplit(output) : waitFor(assigned);
        }
        // Only a poll sends requests: a response to a task that has stopped would fail the job.
        if (recovery != null && !recovery.jobManager.isSynced()) {
            return waitFor(recovery.jobManager.sync());
        }
        if (emitter == null) {
            return recover();
        }
        if (!emitter.hasPending()) {
            return fetch();
        }

        emitter.emitNext(output::collect);
        return moreAvailable();
    }

    private InputStatus recover() throws IOException {
        ReplayLog log = null;
        if (recovery != null) {
            if (skippedValuesWatch == null) {
                ZnodeSelection list = new ZnodeSelection(SkippedValues.PATH, ZnodeSelection.Mode.NODE);
                skippedValuesWatch = ZnodeWatch.start(settings, list, List.of(), Boundedness.BOUNDED);
            }
            if (!skippedValuesWatch.firstResult().isDone()) {
                return waitFor(skippedValuesWatch.firstResult());
            }
            SkippedValues skipped = new SkippedValues(readSkippedValues());
            log = recovery.open(restored, selection, skipped, System.currentTimeMillis());
        }

        emitter = new ZnodeEmitter<>(decoder, restored, log, System.currentTimeMillis());
        return moreAvailable();
    }

    /** A job needs no permission to read the list. */
    private String readSkippedValues() {
        try {
            ZnodeChange list = skippedValuesWatch.poll();
            return list == null ? "" : list.after.text();
        } catch (IOException e) {
            // Warning kind: no effect.
            LOG.warn("Cannot read {}, so none of its requests apply.", SkippedValues.PATH, e);
            return "";
        }
    }

    private InputStatus fetch() throws IOException, InterruptedException {
        if (watch == null) {
            watch = ZnodeWatch.start(settings, selection, emitter.emitted(), boundedness);
        }
        if (boundedness == Boundedness.BOUNDED) {
            watch.awaitLoaded();
        }

        if (!emitter.fetch(this::pollChange, System.currentTimeMillis())) {
            return waitForCheckpoint();
        }
        if (emitter.hasPending()) {
            return moreAvailable();
        }
        return boundedness == Boundedness.BOUNDED ? InputStatus.END_OF_INPUT : waitFor(watch.availability());
    }

    private InputStatus waitForCheckpoint() {
        if (truncated.isDone()) {
            // Warning kind: speed.
            LOG.warn("The replay log of {} is full, so changes wait for a checkpoint. Take them more often.",
                    selection);
            truncated = new CompletableFuture<Void>()
                    .completeOnTimeout(null, ReplayLog.FULL_LOG_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS);
        }
        return waitFor(truncated);
    }

    private InputStatus waitFor(CompletableFuture<Void> event) {
        available = event;
        return InputStatus.NOTHING_AVAILABLE;
    }

    private InputStatus moreAvailable() {
        available = assigned;
        return InputStatus.MORE_AVAILABLE;
    }

    private ZnodeChange pollChange() throws IOException {
        ZnodeChange change = watch.poll();
        while (change != null && skippedPaths.contains(change.lastState().path)) {
            change = watch.poll();
        }
        return change;
    }

    /** An unbounded reader must not finish: Flink cannot checkpoint a partly finished chain with union state. */
    private InputStatus pollWithoutSplit(ReaderOutput<T> output) {
        if (boundedness == Boundedness.BOUNDED) {
            return InputStatus.END_OF_INPUT;
        }
        output.markIdle();
        return waitFor(never);
    }

    @Override
    public CompletableFuture<Void> isAvailable() {
        return available;
    }

    @Override
    public List<ZnodeSplit> snapshotState(long checkpoint) {
        if (emitter == null) {
            return restored == null ? List.of() : List.of(restored);
        }
        String logLocation = recovery == null ? "" : recovery.jobManager.location();
        return List.of(emitter.onCheckpoint(checkpoint, logLocation));
    }

    @Override
    public void notifyCheckpointComplete(long checkpoint) throws IOException {
        if (emitter != null) {
            emitter.onCheckpointComplete(checkpoint, System.currentTimeMillis());
            truncated.complete(null);
        }
    }

    @Override
    public void close() throws InterruptedException {
        if (watch != null) {
            watch.close();
        }
        if (skippedValuesWatch != null) {
            skippedValuesWatch.close();
        }
    }
}
