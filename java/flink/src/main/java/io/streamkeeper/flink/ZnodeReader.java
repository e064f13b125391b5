package io.streamkeeper.flink;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.api.connector.source.ReaderOutput;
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
    private final boolean isReplayable;
    /** Completes when the reader has the split, or knows that it gets none. */
    private final CompletableFuture<Void> assigned = new CompletableFuture<>();
    private final CompletableFuture<Void> never = new CompletableFuture<>();
    /** What earlier attempts of a bounded source have emitted. A snapshot has each path once. */
    private final Set<String> skippedPaths = new HashSet<>();
    /** Empty if there is no log. */
    private String logDirectory;
    private ZnodeEmitter<T> emitter;
    /** Starts after the replay, from the state that it leaves. */
    private ZnodeWatch watch;
    private boolean isIdle;

    ZnodeReader(ZooKeeperSettings settings, ZnodeSelection selection, ZnodeDecoder<T> decoder, Boundedness boundedness,
            boolean isReplayable, String logDirectory) {
        this.settings = settings;
        this.selection = selection;
        this.decoder = decoder;
        this.boundedness = boundedness;
        this.isReplayable = isReplayable;
        this.logDirectory = logDirectory;
    }

    @Override
    public void start() {}

    @Override
    public void addSplits(List<ZnodeSplit> splits) {
        for (ZnodeSplit split : splits) {
            ReplayLog log = isReplayable ? openLog(split) : null;
            if (log == null) {
                logDirectory = "";
            }
            if (boundedness == Boundedness.BOUNDED) {
                split.emitted.forEach(znode -> skippedPaths.add(znode.path));
            }

            emitter = new ZnodeEmitter<>(decoder, split, log, System.currentTimeMillis());
            assigned.complete(null);
        }
    }

    private ReplayLog openLog(ZnodeSplit split) {
        ReplayLog log = null;
        if (!logDirectory.isEmpty()) {
            try {
                log = LogRecovery.open(logDirectory, split, selection, System.currentTimeMillis());
            } catch (IOException e) {
                throw new UncheckedIOException("Cannot open the replay log in " + logDirectory + ".", e);
            }
        }

        if (log == null) {
            LOG.warn("The source of {} has no replay log, so a restart can leave stale rows in a sink without "
                    + "transactions. Set the cluster's 'execution.checkpointing.dir', or call withReplayLog().",
                    selection);
        }
        return log;
    }

    @Override
    public void notifyNoMoreSplits() {
        assigned.complete(null);
    }

    @Override
    public InputStatus pollNext(ReaderOutput<T> output) throws Exception {
        if (emitter == null) {
            return assigned.isDone() ? pollWithoutSplit(output) : InputStatus.NOTHING_AVAILABLE;
        }
        if (!emitter.hasPending()) {
            fetch();
        }
        if (!emitter.hasPending()) {
            return boundedness == Boundedness.BOUNDED ? InputStatus.END_OF_INPUT : InputStatus.NOTHING_AVAILABLE;
        }

        emitter.emitNext(output::collect);
        return InputStatus.MORE_AVAILABLE;
    }

    private void fetch() throws IOException, InterruptedException {
        if (watch == null) {
            watch = ZnodeWatch.start(settings, selection, emitter.emitted(), boundedness);
        }
        if (boundedness == Boundedness.BOUNDED) {
            watch.awaitLoaded();
        }
        emitter.fetch(this::pollChange, System.currentTimeMillis());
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
        isIdle = true;
        return InputStatus.NOTHING_AVAILABLE;
    }

    @Override
    public CompletableFuture<Void> isAvailable() {
        if (isIdle) {
            return never;
        }
        if (watch == null || emitter.hasPending() || boundedness == Boundedness.BOUNDED) {
            return assigned;
        }
        return watch.availability();
    }

    @Override
    public List<ZnodeSplit> snapshotState(long checkpoint) {
        if (emitter == null) {
            return List.of();
        }
        return List.of(new ZnodeSplit(emitter.emitted(), logDirectory, emitter.onCheckpoint(checkpoint)));
    }

    @Override
    public void notifyCheckpointComplete(long checkpoint) throws IOException {
        if (emitter != null) {
            emitter.onCheckpointComplete(checkpoint);
        }
    }

    @Override
    public void close() throws InterruptedException {
        if (watch != null) {
            watch.close();
        }
    }
}
