package io.streamkeeper.connectors;

import java.io.IOException;
import java.io.Serializable;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import org.apache.flink.api.common.functions.RichFunction;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.api.connector.source.SourceOutput;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.core.io.InputStatus;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.apache.flink.runtime.state.StateSnapshotContextSynchronousImpl;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.runtime.typeutils.RowDataSerializer;
import org.apache.flink.table.types.logical.RowType;

/**
 * Runs one instance of a legacy source function, on a thread of its own. Its interface is in another package since
 * Flink 2.0, so it is called by reflection.
 *
 * <p>Invariant: a snapshot is taken under the function's checkpoint lock. It holds the function's state and the rows
 * that the reader has not emitted yet, so it covers exactly the rows before it.
 */
final class FunctionSource extends LegacySource {
    private static final long serialVersionUID = 1;
    private static final long CANCEL_TIMEOUT_MS = 5000;
    private static final int INITIAL_ROW_BYTES = 64;

    private final Serializable function;
    private final RowType rowType;

    FunctionSource(Object function, RowType rowType, boolean isBounded) {
        super(isBounded);
        this.function = (Serializable) function;
        this.rowType = rowType;
    }

    @Override
    List<Split> listSplits(int parallelism) {
        return List.of(new Split("function", encode(0, new byte[0], List.of())));
    }

    /** The checkpoint is 0 before the first. */
    private static byte[] encode(long checkpoint, byte[] state, List<byte[]> rows) {
        return new Output().number(checkpoint).bytes(state).list(rows).toArray();
    }

    @Override
    public SourceReader<RowData, Split> createReader(SourceReaderContext context) throws ClassNotFoundException {
        return new Reader(context);
    }

    private final class Reader extends LegacyReader {
        private final Class<?> sourceFunction =
                FunctionWriter.legacyClass("org.apache.flink.streaming.api.functions.source", "SourceFunction");
        private final RowDataSerializer serializer = new RowDataSerializer(rowType);
        private final Object checkpointLock = new Object();
        private final RowHandover rows = new RowHandover();
        private OperatorLists state;
        private Thread thread;

        Reader(SourceReaderContext context) throws ClassNotFoundException {
            super(context);
        }

        @Override
        void openSplit(byte[] content) throws Exception {
            Input in = new Input(content);
            long checkpoint = in.number();
            byte[] restored = in.bytes();
            List<RowData> unemitted = new ArrayList<>();
            for (byte[] row : in.list(Input::bytes)) {
                unemitted.add(serializer.deserialize(new DataInputDeserializer(row)));
            }
            rows.restore(unemitted);

            TaskContext context = new TaskContext() {
                @Override
                public OptionalLong getRestoredCheckpointId() {
                    return checkpoint == 0 ? OptionalLong.empty() : OptionalLong.of(checkpoint);
                }
            };
            state = new OperatorLists(context, checkpoint == 0 ? Map.of() : Map.of(0, restored));
            FunctionWriter.open(function, context, state);

            thread = new Thread(this::runFunction, "source-function");
            thread.setDaemon(true);
            thread.start();
        }

        private void runFunction() {
            try {
                Class<?> contextClass = Class.forName(sourceFunction.getName() + "$SourceContext");
                Object context = Proxy.newProxyInstance(
                        contextClass.getClassLoader(), new Class<?>[] {contextClass}, this::onContextCall);
                sourceFunction.getMethod("run", contextClass).invoke(function, context);
                rows.finish(null);
            } catch (Throwable failure) {
                rows.finish(failure);
            }
        }

        /** Watermarks and idleness follow from the table's WATERMARK clause and options, not from the connector. */
        private Object onContextCall(Object proxy, Method method, Object[] args) throws Exception {
            if (method.getDeclaringClass() == Object.class) {
                return method.invoke(this, args);
            }
            if (method.getName().startsWith("collect")) {
                synchronized (checkpointLock) {
                    rows.put(serializer.copy((RowData) args[0]));
                }
            }
            return method.getName().equals("getCheckpointLock") ? checkpointLock : null;
        }

        @Override
        InputStatus pollSplit(SourceOutput<RowData> output) throws Exception {
            InputStatus status = rows.poll(output::collect);
            if (status == InputStatus.END_OF_INPUT) {
                closeFunction();
            }
            return status;
        }

        @Override
        CompletableFuture<Void> splitAvailability() {
            return rows.availability();
        }

        @Override
        byte[] snapshotSplit(long checkpoint) throws Exception {
            // The function may be waiting for room while it holds the lock.
            rows.setLockRequested(true);
            synchronized (checkpointLock) {
                rows.setLockRequested(false);
                if (function instanceof CheckpointedFunction) {
                    ((CheckpointedFunction) function).snapshotState(
                            new StateSnapshotContextSynchronousImpl(checkpoint, System.currentTimeMillis()));
                }
                return encode(checkpoint, state.encode(), serialize(rows.buffered()));
            }
        }

        private List<byte[]> serialize(List<RowData> unemitted) throws IOException {
            List<byte[]> encoded = new ArrayList<>();
            for (RowData row : unemitted) {
                DataOutputSerializer out = new DataOutputSerializer(INITIAL_ROW_BYTES);
                serializer.serialize(row, out);
                encoded.add(out.getCopyOfBuffer());
            }
            return encoded;
        }

        @Override
        public void notifyCheckpointComplete(long checkpoint) throws Exception {
            if (hasOpenSplit() && function instanceof CheckpointListener) {
                rows.setLockRequested(true);
                synchronized (checkpointLock) {
                    rows.setLockRequested(false);
                    ((CheckpointListener) function).notifyCheckpointComplete(checkpoint);
                }
            }
        }

        private void closeFunction() throws Exception {
            if (function instanceof RichFunction) {
                ((RichFunction) function).close();
            }
        }

        @Override
        public void close() throws Exception {
            if (hasOpenSplit()) {
                sourceFunction.getMethod("cancel").invoke(function);
                thread.interrupt();
                thread.join(CANCEL_TIMEOUT_MS);
                closeFunction();
            }
        }
    }
}
