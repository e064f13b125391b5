package io.streamkeeper.connectors.paimon;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import org.apache.flink.util.FlinkRuntimeException;
import org.apache.paimon.CoreOptions;
import org.apache.paimon.crosspartition.GlobalIndexAssigner;
import org.apache.paimon.crosspartition.IndexBootstrap;
import org.apache.paimon.data.BinaryRow;
import org.apache.paimon.data.InternalRow;
import org.apache.paimon.disk.IOManager;
import org.apache.paimon.index.BucketAssigner;
import org.apache.paimon.index.HashBucketAssigner;
import org.apache.paimon.index.SimpleHashBucketAssigner;
import org.apache.paimon.reader.RecordReaderIterator;
import org.apache.paimon.table.BucketMode;
import org.apache.paimon.table.FileStoreTable;
import org.apache.paimon.table.sink.ChannelComputer;
import org.apache.paimon.table.sink.RowKeyExtractor;
import org.apache.paimon.table.sink.RowPartitionKeyExtractor;

/** Chooses the writer of each row, and in the dynamic modes its bucket. All rows of a bucket go to one writer. */
abstract class BucketRouter {
    /** In place of a bucket: the writer derives it from the row. */
    static final int UNASSIGNED = -1;

    final List<BucketWriter> writers;

    private BucketRouter(List<BucketWriter> writers) {
        this.writers = writers;
    }

    /** {@code startsEmpty} is set if the writers ignore the table's existing rows. */
    static BucketRouter create(
            FileStoreTable table, String commitUser, boolean startsEmpty, IOManager disk, List<BucketWriter> writers)
            throws Exception {
        if (isCrossPartition(table)) {
            return new CrossPartition(table, startsEmpty, disk, writers);
        }
        if (table.bucketMode() == BucketMode.HASH_DYNAMIC) {
            return new Dynamic(table, commitUser, startsEmpty, writers);
        }
        return table.bucketMode() == BucketMode.BUCKET_UNAWARE ? new Unbucketed(writers) : new Fixed(table, writers);
    }

    /** The name of this mode differs between versions of Paimon. */
    static boolean isCrossPartition(FileStoreTable table) {
        return table.schema().crossPartitionUpdate() && table.coreOptions().bucket() == -1;
    }

    abstract void route(InternalRow row) throws Exception;

    void prepareCommit(long identifier) {}

    void close() throws IOException {}

    final BucketWriter writerOf(BinaryRow partition, int bucket) {
        // Postponed rows have a negative bucket.
        return writers.get(ChannelComputer.select(partition, Math.max(bucket, 0), writers.size()));
    }

    /** Fills the writers in turn, so that a checkpoint with few rows has few files. */
    private static final class Unbucketed extends BucketRouter {
        private long rowCount;

        Unbucketed(List<BucketWriter> writers) {
            super(writers);
        }

        @Override
        void route(InternalRow row) throws Exception {
            long chunk = rowCount++ / BucketWriter.MAX_CHUNK_ROWS;
            writers.get((int) (chunk % writers.size())).add(row, UNASSIGNED);
        }

        @Override
        void prepareCommit(long identifier) {
            rowCount = 0;
        }
    }

    private static final class Fixed extends BucketRouter {
        private final RowKeyExtractor keys;

        Fixed(FileStoreTable table, List<BucketWriter> writers) {
            super(writers);
            keys = table.createRowKeyExtractor();
        }

        @Override
        void route(InternalRow row) throws Exception {
            keys.setRecord(row);
            BucketWriter writer = writers.size() == 1 ? writers.get(0) : writerOf(keys.partition(), keys.bucket());
            writer.add(row, UNASSIGNED);
        }
    }

    /** Each assigner fills its own bucket with new keys, so there is one for each writer by default. */
    private static final class Dynamic extends BucketRouter {
        private final RowPartitionKeyExtractor keys;
        private final List<BucketAssigner> assigners = new ArrayList<>();

        Dynamic(FileStoreTable table, String commitUser, boolean startsEmpty, List<BucketWriter> writers) {
            super(writers);
            keys = new RowPartitionKeyExtractor(table.schema());

            CoreOptions options = table.coreOptions();
            long targetRows = options.dynamicBucketTargetRowNum();
            int maxBuckets = options.dynamicBucketMaxBuckets();
            int initialBuckets = Objects.requireNonNullElse(options.dynamicBucketInitialBuckets(), writers.size());
            int count = Math.min(writers.size(), initialBuckets);
            if (maxBuckets > 0) {
                count = Math.min(count, maxBuckets);
            }

            for (int id = 0; id < count; id++) {
                if (startsEmpty) {
                    assigners.add(new SimpleHashBucketAssigner(count, id, targetRows, maxBuckets));
                } else {
                    assigners.add(new HashBucketAssigner(table.snapshotManager(), commitUser,
                            table.store().newIndexFileHandler(), count, count, id, targetRows, maxBuckets));
                }
            }
        }

        @Override
        void route(InternalRow row) throws Exception {
            BinaryRow partition = keys.partition(row);
            int keyHash = keys.trimmedPrimaryKey(row).hashCode();
            int id = BucketAssigner.computeAssigner(partition.hashCode(), keyHash, assigners.size(), assigners.size());
            int bucket = assigners.get(id).assign(partition, keyHash);
            writerOf(partition, bucket).add(row, bucket);
        }

        @Override
        void prepareCommit(long identifier) {
            assigners.forEach(assigner -> assigner.prepareCommit(identifier));
        }
    }

    /** An update can move a key to another partition. The index of all keys is rebuilt on disk at each start. */
    private static final class CrossPartition extends BucketRouter {
        private final RowPartitionKeyExtractor keys;
        private final GlobalIndexAssigner index;

        CrossPartition(FileStoreTable table, boolean startsEmpty, IOManager disk, List<BucketWriter> writers)
                throws Exception {
            super(writers);
            keys = new RowPartitionKeyExtractor(table.schema());
            index = new GlobalIndexAssigner(table);
            index.open(0, disk, 1, 0, this::onAssigned);

            if (!startsEmpty) {
                try (var storedKeys = new RecordReaderIterator<>(new IndexBootstrap(table).bootstrap(1, 0))) {
                    while (storedKeys.hasNext()) {
                        index.bootstrapKey(storedKeys.next());
                    }
                }
            }
            index.endBoostrap(false);
        }

        private void onAssigned(InternalRow row, int bucket) {
            try {
                writerOf(keys.partition(row), bucket).add(row, bucket);
            } catch (Exception e) {
                throw new FlinkRuntimeException(e);
            }
        }

        @Override
        void route(InternalRow row) throws Exception {
            index.processInput(row);
        }

        @Override
        void close() throws IOException {
            index.close();
        }
    }
}
