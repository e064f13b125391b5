package io.streamkeeper.connectors.paimon;

import io.streamkeeper.connectors.SinkCommitter;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.apache.paimon.CoreOptions;
import org.apache.paimon.Snapshot;
import org.apache.paimon.fs.Path;
import org.apache.paimon.schema.SchemaManager;
import org.apache.paimon.table.FileStoreTable;
import org.apache.paimon.table.FileStoreTableFactory;
import org.apache.paimon.table.sink.TableCommitImpl;
import org.apache.paimon.utils.SnapshotManager;

/**
 * Commits each checkpoint as a snapshot.
 *
 * <p>Paimon skips a commit if its user has a snapshot with the same or a later identifier. Each start of a writer
 * draws a new user, so the commits of a job that restores an older savepoint are never mistaken for repetitions.
 */
final class PaimonCommitter implements SinkCommitter {
    private final FileStoreTable table;
    private final boolean isRecovery;
    /** Commits the running writer's appends. It stays open, because it schedules the expiry of partitions. */
    private TableCommitImpl appends;

    PaimonCommitter(FileStoreTable table, boolean isRecovery) {
        this.table = table;
        this.isRecovery = isRecovery;
    }

    @Override
    public void commit(List<byte[]> committables) throws Exception {
        for (byte[] bytes : committables) {
            PendingCommit pending = PendingCommit.decode(bytes);
            if (isRecovery) {
                recover(pending);
            } else if (pending.mode == PendingCommit.Mode.APPEND) {
                if (appends == null) {
                    appends = open(table, pending);
                }
                commit(appends, pending);
            } else {
                commitSeparately(table, pending);
            }
        }
    }

    private void recover(PendingCommit pending) throws Exception {
        Optional<FileStoreTable> target = targetOf(pending);
        if (target.isEmpty()) {
            // Warning kind: chosen, by dropping the table.
            System.err.println("the restored commit is skipped, because " + pending.location + " was dropped");
        } else if (!hasExpired(target.get().snapshotManager(), pending)) {
            commitSeparately(target.get(), pending);
        }
    }

    /** An upgraded job may write another table than its checkpoint. */
    private Optional<FileStoreTable> targetOf(PendingCommit pending) {
        Path location = new Path(pending.location);
        if (!location.equals(table.location()) && new SchemaManager(table.fileIO(), location).latest().isPresent()) {
            FileStoreTable original = FileStoreTableFactory.create(table.fileIO(), location);
            if (PaimonTable.createdAt(original) == pending.tableCreatedAt) {
                return Optional.of(original);
            }
        }
        return PaimonTable.createdAt(table) == pending.tableCreatedAt ? Optional.of(table) : Optional.empty();
    }

    /** Whether only the snapshots of a successor remain. That writer has recovered the commit before it started. */
    private static boolean hasExpired(SnapshotManager snapshots, PendingCommit pending) {
        Long earliest = snapshots.earliestSnapshotId();
        if (earliest == null || earliest <= pending.baseSnapshot + 1) {
            return false;
        }
        Snapshot latestOfSink = snapshots.traversalSnapshotsFromLatestSafely(
                snapshot -> snapshot.commitUser().startsWith(pending.sinkId));
        return latestOfSink != null && snapshots.latestSnapshotOfUser(pending.commitUser).isEmpty();
    }

    private static TableCommitImpl open(FileStoreTable target, PendingCommit pending) {
        if (pending.mode == PendingCommit.Mode.APPEND) {
            // An append snapshot then precedes each compaction, so one that conflicts is skipped after the restart.
            return target.newCommit(pending.commitUser).ignoreEmptyCommit(false);
        }
        String isDynamic = String.valueOf(pending.mode == PendingCommit.Mode.DYNAMIC_OVERWRITE);
        return target.copyWithoutTimeTravel(Map.of(CoreOptions.DYNAMIC_PARTITION_OVERWRITE.key(), isDynamic))
                .newCommit(pending.commitUser).withOverwrite(pending.staticPartition);
    }

    private void commitSeparately(FileStoreTable target, PendingCommit pending) throws Exception {
        try (TableCommitImpl commit = open(target, pending)) {
            commit(commit, pending);
        }
    }

    /** A running writer also filters, because a new leader may already have recovered its checkpoint. */
    private void commit(TableCommitImpl commit, PendingCommit pending) {
        if (!pending.files.fileCommittables().isEmpty() || commit.forceCreatingSnapshot()) {
            commit.filterAndCommitMultiple(List.of(pending.files), isRecovery);
        }
    }

    @Override
    public void close() throws Exception {
        if (appends != null) {
            appends.close();
        }
    }
}
