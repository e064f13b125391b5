package io.streamkeeper.connectors.paimon;

import io.streamkeeper.connectors.LakeTable;
import io.streamkeeper.connectors.RowWriter;
import io.streamkeeper.connectors.ScratchDirectory;
import io.streamkeeper.connectors.WriterThread;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import org.apache.flink.table.data.RowData;
import org.apache.paimon.CoreOptions;
import org.apache.paimon.disk.IOManager;
import org.apache.paimon.flink.FlinkRowWrapper;
import org.apache.paimon.manifest.ManifestCommittable;
import org.apache.paimon.table.BucketMode;
import org.apache.paimon.table.FileStoreTable;
import org.apache.paimon.table.sink.TableWriteImpl;

/**
 * Routes a table's rows to its {@link BucketWriter}s, and combines their files into one commit for each checkpoint.
 *
 * <p>Invariant: the restored checkpoint is committed before the writer starts, so it continues from the table's files.
 */
final class PaimonWriter implements RowWriter {
    private final FileStoreTable table;
    private final LakeTable.Insert insert;
    private final List<WriterThread> threads;
    private final WriterState state;
    private final String commitUser;
    private final CompactionPolicy policy;
    private final IOManager disk = IOManager.create(ScratchDirectory.path());
    private final List<BucketWriter> writers = new ArrayList<>();
    private final BucketRouter router;
    /** Null unless a streaming job compacts a table without buckets. */
    private final AppendCompactor compactor;
    private PendingCommit.Mode nextMode = PendingCommit.Mode.APPEND;
    private boolean ignoresStoredRows;
    private long watermark = Long.MIN_VALUE;

    PaimonWriter(FileStoreTable table, LakeTable.Insert insert, boolean replacesContents, List<WriterThread> threads,
            WriterState state) throws Exception {
        this.table = table;
        this.insert = insert;
        this.threads = threads;
        this.state = state;
        commitUser = state.sinkId + "-" + UUID.randomUUID().toString().substring(0, 8);
        policy = new CompactionPolicy(table);

        CoreOptions options = table.coreOptions();
        if (replacesContents || insert.overwrites && !state.hasOverwritten) {
            boolean isDynamic = !replacesContents && options.dynamicPartitionOverwrite();
            nextMode = isDynamic ? PendingCommit.Mode.DYNAMIC_OVERWRITE : PendingCommit.Mode.STATIC_OVERWRITE;
            ignoresStoredRows = true;
        }

        for (WriterThread thread : threads) {
            TableWriteImpl<?> write = table.newWrite(commitUser).withIOManager(disk);
            WriteBuffer buffer = new WriteBuffer(options, threads.size());
            writers.add(new BucketWriter(thread, write.withIgnorePreviousFiles(ignoresStoredRows), buffer, policy));
        }
        router = BucketRouter.create(table, commitUser, ignoresStoredRows, disk, writers);
        for (Bucket bucket : state.unsettledBuckets) {
            router.writerOf(bucket.partition, bucket.number).resume(bucket);
        }

        boolean needsCompactor = table.bucketMode() == BucketMode.BUCKET_UNAWARE && !options.writeOnly();
        compactor = needsCompactor && !insert.isBatch ? new AppendCompactor(table) : null;
    }

    @Override
    public void write(RowData row) throws Exception {
        router.route(new FlinkRowWrapper(row));
    }

    @Override
    public void onBatchEnd() throws Exception {
        for (BucketWriter writer : writers) {
            writer.submitChunk();
        }
    }

    /** A snapshot with the final watermark would end the table's event time for all later jobs. */
    @Override
    public void onWatermark(long next) {
        if (next != Long.MAX_VALUE) {
            watermark = next;
        }
    }

    @Override
    public List<byte[]> prepareCommit(boolean isEndOfInput) throws Exception {
        if (insert.overwrites && !isEndOfInput) {
            // The task declines this checkpoint.
            return List.of();
        }
        String finalWatermark = table.options().get("end-input.watermark");
        if (isEndOfInput && finalWatermark != null) {
            watermark = Long.parseLong(finalWatermark);
        }

        PendingCommit.Mode mode = nextMode;
        nextMode = PendingCommit.Mode.APPEND;
        state.hasOverwritten = insert.overwrites;
        boolean overwrites = mode != PendingCommit.Mode.APPEND;
        ManifestCommittable files = flush(isEndOfInput || overwrites);

        CoreOptions options = table.coreOptions();
        boolean mayCommitEmpty = overwrites || options.forceCreatingSnapshot()
                || options.tagCreationMode() != CoreOptions.TagCreationMode.NONE;
        if (files.fileCommittables().isEmpty() && !mayCommitEmpty) {
            return List.of();
        }
        return List.of(describe(files, mode).encode());
    }

    private ManifestCommittable flush(boolean mustSettle) throws Exception {
        long identifier = ++state.lastIdentifier;
        boolean isFullCompactionDue = policy.scheduleFullCompaction(identifier, mustSettle);
        for (BucketWriter writer : writers) {
            writer.prepareCommit(identifier, isFullCompactionDue, mustSettle);
        }
        router.prepareCommit(identifier);
        WriterThread.awaitAll(threads);

        ManifestCommittable files = new ManifestCommittable(identifier, watermark);
        state.unsettledBuckets.clear();
        for (BucketWriter writer : writers) {
            writer.messages.forEach(files::addFileCommittable);
            state.unsettledBuckets.addAll(writer.unsettledBuckets);
        }
        return files;
    }

    private PendingCommit describe(ManifestCommittable files, PendingCommit.Mode mode) {
        PendingCommit commit = new PendingCommit();
        commit.location = table.location().toString();
        commit.tableCreatedAt = state.tableCreatedAt;
        commit.sinkId = state.sinkId;
        commit.commitUser = commitUser;
        commit.baseSnapshot = Objects.requireNonNullElse(table.snapshotManager().latestSnapshotId(), 0L);
        commit.mode = mode;
        commit.staticPartition = insert.staticPartition;
        commit.files = files;
        return commit;
    }

    @Override
    public byte[] snapshot(long checkpoint) throws IOException {
        return state.encode();
    }

    @Override
    public void onCheckpointComplete(long checkpoint) throws Exception {
        if (ignoresStoredRows && nextMode == PendingCommit.Mode.APPEND) {
            ignoresStoredRows = false;
            for (BucketWriter writer : writers) {
                writer.onOverwriteCommitted();
            }
        }
        if (compactor != null) {
            compactor.poll();
        }
    }

    @Override
    public void close() throws Exception {
        if (compactor != null) {
            compactor.close();
        }
        for (BucketWriter writer : writers) {
            writer.close();
        }
        WriterThread.awaitAll(threads);
        router.close();
        disk.close();
    }
}
