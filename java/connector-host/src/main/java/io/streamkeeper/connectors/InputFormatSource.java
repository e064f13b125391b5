package io.streamkeeper.connectors;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.apache.flink.api.common.io.InputFormat;
import org.apache.flink.api.common.io.RichInputFormat;
import org.apache.flink.api.connector.source.SourceOutput;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.core.io.InputSplit;
import org.apache.flink.core.io.InputStatus;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.runtime.typeutils.RowDataSerializer;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.util.InstantiationUtil;

/**
 * Runs an input format, such as that of Flink's JDBC connector.
 *
 * <p>An input format has no position to store, and Flink emits all of its rows again after a restore. Here a split's
 * state is the count and a checksum of its emitted rows. A restored reader skips that many, and fails unless they are
 * the same rows, in any order. So no row is lost or repeated silently.
 */
final class InputFormatSource extends LegacySource {
    private static final long serialVersionUID = 1;

    private final InputFormat<RowData, InputSplit> format;
    private final RowType rowType;

    @SuppressWarnings("unchecked")
    InputFormatSource(InputFormat<RowData, ?> format, RowType rowType, boolean isBounded) {
        super(isBounded);
        this.format = (InputFormat<RowData, InputSplit>) format;
        this.rowType = rowType;
    }

    @Override
    List<Split> listSplits(int parallelism) throws IOException {
        InputFormat<RowData, InputSplit> copy = Copies.of(format, TableDefinition.classLoader());
        copy.configure(new Configuration());
        List<Split> splits = new ArrayList<>();
        for (InputSplit split : copy.createInputSplits(parallelism)) {
            splits.add(new Split("split-" + splits.size(), encode(InstantiationUtil.serializeObject(split), 0, 0)));
        }
        return splits;
    }

    private static byte[] encode(byte[] inputSplit, long emittedCount, long emittedChecksum) {
        return new Output().bytes(inputSplit).number(emittedCount).number(emittedChecksum).toArray();
    }

    @Override
    public SourceReader<RowData, Split> createReader(SourceReaderContext context) {
        return new Reader(context);
    }

    private final class Reader extends LegacyReader {
        private final RowDataSerializer serializer = new RowDataSerializer(rowType);
        private final RowData reused = new GenericRowData(rowType.getFieldCount());
        private boolean isFormatOpen;
        private byte[] inputSplit;
        private long restoredCount;
        private long restoredChecksum;
        private long count;
        private long checksum;

        Reader(SourceReaderContext context) {
            super(context);
        }

        @Override
        void openSplit(byte[] content) throws IOException, ClassNotFoundException {
            if (!isFormatOpen) {
                openFormat();
            }

            Input in = new Input(content);
            inputSplit = in.bytes();
            restoredCount = in.number();
            restoredChecksum = in.number();
            count = 0;
            checksum = 0;
            format.open(InstantiationUtil.deserializeObject(inputSplit, TableDefinition.classLoader()));
        }

        private void openFormat() throws IOException {
            if (format instanceof RichInputFormat) {
                ((RichInputFormat<?, ?>) format).setRuntimeContext(new TaskContext().runtimeContext());
            }
            format.configure(new Configuration());
            if (format instanceof RichInputFormat) {
                ((RichInputFormat<?, ?>) format).openInputFormat();
            }
            isFormatOpen = true;
        }

        @Override
        InputStatus pollSplit(SourceOutput<RowData> output) throws IOException {
            // As in Flink, a null record ends the split.
            RowData row = format.reachedEnd() ? null : format.nextRecord(reused);
            if (row == null) {
                checkSkippedRows(count >= restoredCount);
                format.close();
                return InputStatus.END_OF_INPUT;
            }

            count++;
            checksum += serializer.toBinaryRow(row).hashCode();
            if (count > restoredCount) {
                output.collect(row);
            } else if (count == restoredCount) {
                checkSkippedRows(checksum == restoredChecksum);
            }
            return InputStatus.MORE_AVAILABLE;
        }

        private void checkSkippedRows(boolean areUnchanged) throws IOException {
            if (!areUnchanged) {
                throw new IOException("cannot resume the connector's InputFormat: the first " + restoredCount
                        + " rows of a split differ from those before the checkpoint, because its data or their order"
                        + " has changed. Start the job without its state");
            }
        }

        @Override
        CompletableFuture<Void> splitAvailability() {
            return CompletableFuture.completedFuture(null);
        }

        @Override
        byte[] snapshotSplit(long checkpoint) {
            boolean isSkipping = count < restoredCount;
            return encode(inputSplit, isSkipping ? restoredCount : count, isSkipping ? restoredChecksum : checksum);
        }

        @Override
        public void close() throws IOException {
            if (hasOpenSplit()) {
                format.close();
            }
            if (isFormatOpen && format instanceof RichInputFormat) {
                ((RichInputFormat<?, ?>) format).closeInputFormat();
            }
        }
    }
}
