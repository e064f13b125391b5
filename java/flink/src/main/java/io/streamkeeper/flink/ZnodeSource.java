package io.streamkeeper.flink;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.api.java.typeutils.ResultTypeQueryable;
import org.apache.flink.core.io.InputStatus;
import org.apache.flink.core.io.SimpleVersionedSerializer;

/**
 * Emits the existing znodes, and then their changes, with the modification time as the timestamp. Rapid changes may
 * be coalesced. After a lost connection, an expired session or a restore, it emits exactly the differences.
 * One subtask reads, whatever the parallelism, and the others are idle.
 */
public final class ZnodeSource<T> implements Source<T, ZnodeSplit, List<ZnodeSplit>>, ResultTypeQueryable<T> {
    private static final long serialVersionUID = 1;

    private final ZooKeeperSettings settings;
    private final ZnodeSelection selection;
    private final ZnodeDecoder<T> decoder;
    private final Boundedness boundedness;
    private final boolean isReplayable;

    /** A bounded source reads the znodes once. */
    public ZnodeSource(
            ZooKeeperSettings settings, ZnodeSelection selection, ZnodeDecoder<T> decoder, Boundedness boundedness) {
        this(settings, selection, decoder, boundedness, false);
    }

    private ZnodeSource(ZooKeeperSettings settings, ZnodeSelection selection, ZnodeDecoder<T> decoder,
            Boundedness boundedness, boolean isReplayable) {
        this.settings = settings;
        this.selection = selection;
        this.decoder = decoder;
        this.boundedness = boundedness;
        this.isReplayable = isReplayable;
    }

    /**
     * Returns a source that emits a change only once a completed checkpoint contains it, so that a restore repeats it.
     * A sink without transactions needs this to end with the right rows. The job must have checkpointing enabled.
     * A bounded source is not affected.
     */
    public ZnodeSource<T> replayable() {
        return new ZnodeSource<>(settings, selection, decoder, boundedness, boundedness != Boundedness.BOUNDED);
    }

    /** Watches the znode at this path, which need not exist yet. */
    public static ZnodeSource<Znode> node(ZooKeeperSettings settings, String path) {
        return watching(settings, new ZnodeSelection(path, ZnodeSelection.Mode.NODE));
    }

    /** Watches the children of this path. */
    public static ZnodeSource<Znode> children(ZooKeeperSettings settings, String path) {
        return watching(settings, new ZnodeSelection(path, ZnodeSelection.Mode.CHILDREN));
    }

    /** Watches all descendants of this path. */
    public static ZnodeSource<Znode> tree(ZooKeeperSettings settings, String path) {
        return watching(settings, new ZnodeSelection(path, ZnodeSelection.Mode.TREE));
    }

    private static ZnodeSource<Znode> watching(ZooKeeperSettings settings, ZnodeSelection selection) {
        return new ZnodeSource<>(settings, selection, new ZnodeDecoder.States(), Boundedness.CONTINUOUS_UNBOUNDED);
    }

    @Override
    public Boundedness getBoundedness() {
        return boundedness;
    }

    @Override
    public TypeInformation<T> getProducedType() {
        return decoder.getProducedType();
    }

    @Override
    public SourceReader<T, ZnodeSplit> createReader(SourceReaderContext context) throws Exception {
        decoder.open(new FormatContext(context.metricGroup()));
        return new Reader();
    }

    @Override
    public SplitEnumerator<ZnodeSplit, List<ZnodeSplit>> createEnumerator(SplitEnumeratorContext<ZnodeSplit> context) {
        return new SingleSplitEnumerator(context, List.of(new ZnodeSplit(List.of())));
    }

    @Override
    public SplitEnumerator<ZnodeSplit, List<ZnodeSplit>> restoreEnumerator(
            SplitEnumeratorContext<ZnodeSplit> context, List<ZnodeSplit> unassigned) {
        return new SingleSplitEnumerator(context, unassigned);
    }

    @Override
    public SimpleVersionedSerializer<ZnodeSplit> getSplitSerializer() {
        return new ZnodeSplit.Serializer();
    }

    @Override
    public SimpleVersionedSerializer<List<ZnodeSplit>> getEnumeratorCheckpointSerializer() {
        return new SingleSplitEnumerator.Serializer();
    }

    private final class Reader implements SourceReader<T, ZnodeSplit> {
        /** Completes when the reader has the split, or knows that it gets none. */
        private final CompletableFuture<Void> assigned = new CompletableFuture<>();
        private final CompletableFuture<Void> never = new CompletableFuture<>();
        private ZnodeWatch watch;
        private ReplayLog log = new ReplayLog(List.of());
        private boolean isIdle;

        @Override
        public void start() {}

        @Override
        public void addSplits(List<ZnodeSplit> splits) {
            for (ZnodeSplit split : splits) {
                watch = ZnodeWatch.start(settings, selection, split.emitted, boundedness);
                log = new ReplayLog(split.logged);
                assigned.complete(null);
            }
        }

        @Override
        public void notifyNoMoreSplits() {
            assigned.complete(null);
        }

        @Override
        public InputStatus pollNext(ReaderOutput<T> output) throws Exception {
            if (watch == null) {
                return assigned.isDone() ? pollWithoutSplit(output) : InputStatus.NOTHING_AVAILABLE;
            }
            if (boundedness == Boundedness.BOUNDED) {
                watch.awaitLoaded();
            }

            // Any source can have a log, from the savepoint of a replayable one.
            ZnodeChange change = log.poll();
            if (change == null && !isReplayable) {
                change = watch.poll();
            }
            if (change == null) {
                return boundedness == Boundedness.BOUNDED ? InputStatus.END_OF_INPUT : InputStatus.NOTHING_AVAILABLE;
            }
            if (boundedness == Boundedness.BOUNDED && change.before != null) {
                // The znode has changed since a restored attempt emitted it. A snapshot has each znode once.
                return InputStatus.MORE_AVAILABLE;
            }
            long timestamp = (change.after == null ? change.before : change.after).mtime;
            decoder.decode(change, record -> output.collect(record, timestamp));
            return InputStatus.MORE_AVAILABLE;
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
            if (watch == null || boundedness == Boundedness.BOUNDED) {
                return assigned;
            }
            return isReplayable || log.availability().isDone() ? log.availability() : watch.availability();
        }

        @Override
        public List<ZnodeSplit> snapshotState(long checkpoint) {
            if (watch == null) {
                return List.of();
            }
            if (isReplayable) {
                log.onCheckpoint(checkpoint, watch::pollAll);
            }
            return List.of(new ZnodeSplit(watch.consumed(), log.unemitted()));
        }

        @Override
        public void notifyCheckpointComplete(long checkpoint) {
            log.onCheckpointComplete(checkpoint);
        }

        @Override
        public void close() throws InterruptedException {
            if (watch != null) {
                watch.close();
            }
        }
    }
}
