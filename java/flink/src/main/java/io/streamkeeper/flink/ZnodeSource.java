package io.streamkeeper.flink;

import java.util.List;
import java.util.Map;
import java.util.UUID;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.api.java.typeutils.ResultTypeQueryable;
import org.apache.flink.configuration.ReadableConfig;
import org.apache.flink.core.io.SimpleVersionedSerializer;

/**
 * Emits the existing znodes, and then their changes, with the modification time as the timestamp. Rapid changes may
 * be coalesced. After a lost connection, an expired session or a restore, it emits exactly the differences.
 * One subtask reads, whatever the parallelism, and the others are idle.
 *
 * <p>An unbounded source logs each change before it emits it. A restore first repeats the changes since its
 * checkpoint, so that a sink without transactions ends with the right rows. The source fails if its log is lost, or
 * if it is full and no checkpoint comes.
 */
public final class ZnodeSource<T> implements Source<T, ZnodeSplit, List<ZnodeSplit>>, ResultTypeQueryable<T> {
    private static final long serialVersionUID = 1;

    private final ZooKeeperSettings settings;
    private final ZnodeSelection selection;
    private final ZnodeDecoder<T> decoder;
    private final Boundedness boundedness;
    /** Null if the source has no log. */
    private final LogSettings logSettings;
    /** Tells submissions apart that have the same job id. */
    private final UUID logId = UUID.randomUUID();

    /** A bounded source reads the znodes once. */
    public ZnodeSource(
            ZooKeeperSettings settings, ZnodeSelection selection, ZnodeDecoder<T> decoder, Boundedness boundedness) {
        this(settings, selection, decoder, boundedness, settings.logSettings());
    }

    private ZnodeSource(ZooKeeperSettings settings, ZnodeSelection selection, ZnodeDecoder<T> decoder,
            Boundedness boundedness, LogSettings logSettings) {
        this.settings = settings;
        this.selection = selection;
        this.decoder = decoder;
        this.boundedness = boundedness;
        this.logSettings = boundedness == Boundedness.BOUNDED ? null : logSettings;
    }

    /** Returns a source whose log is below this directory, which all TaskManagers must share. */
    public ZnodeSource<T> withReplayLog(String directory) {
        LogSettings chosen = new LogSettings(directory, settings.logSettings().hasCheckpointInterval);
        return new ZnodeSource<>(settings, selection, decoder, boundedness, chosen);
    }

    /** Returns a source whose log follows the checkpoint directory and interval of a job's configuration. */
    public ZnodeSource<T> withReplayLog(ReadableConfig configuration) {
        return new ZnodeSource<>(settings, selection, decoder, boundedness, LogSettings.of(configuration));
    }

    /** Returns a source that repeats nothing after a restore, which suffices for state and transactional sinks. */
    public ZnodeSource<T> withoutReplayLog() {
        return new ZnodeSource<>(settings, selection, decoder, boundedness, null);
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
        LogRecovery recovery = logSettings == null ? null : logRecovery(context);
        return new ZnodeReader<>(settings, selection, decoder, boundedness, recovery);
    }

    private LogRecovery logRecovery(SourceReaderContext context) {
        // Flink reserves `taskowned` for files that tasks delete.
        Map<String, String> ids = context.metricGroup().getAllVariables();
        String name = ids.get("<job_id>") + "/taskowned/znodes-" + ids.get("<operator_id>") + "-" + logId;

        JobManagerLog jobManager =
                new JobManagerLog(name, JobManagerLog.CHUNK_BYTES, context::sendSourceEventToCoordinator);
        List<String> roots = logSettings.roots(context.getConfiguration());
        return new LogRecovery(name, roots, logSettings.hasCheckpointInterval, jobManager);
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
}
