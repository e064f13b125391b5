package io.streamkeeper.connectors;

import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.List;
import java.util.Map;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.common.functions.DefaultOpenContext;
import org.apache.flink.api.common.functions.RichFunction;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.runtime.state.StateSnapshotContextSynchronousImpl;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.table.data.RowData;

/** Runs a legacy sink function. Its interface is in another package since Flink 2.0, so it is called by reflection. */
final class FunctionWriter implements RowWriter {
    private final Object function;
    private final Class<?> sinkFunction;
    private final Method invoke;
    private final Object rowContext;
    private final OperatorLists state;
    private long watermark = Long.MIN_VALUE;
    private long latestCheckpoint;

    FunctionWriter(Object function, TaskContext context, Map<Integer, byte[]> restored) throws Exception {
        this.function = function;
        sinkFunction = legacyClass("org.apache.flink.streaming.api.functions.sink", "SinkFunction");
        Class<?> contextClass = Class.forName(sinkFunction.getName() + "$Context");
        invoke = sinkFunction.getMethod("invoke", Object.class, contextClass);
        rowContext = Proxy.newProxyInstance(contextClass.getClassLoader(), new Class<?>[] {contextClass},
                (proxy, method, args) -> contextValue(method.getName()));
        state = new OperatorLists(context, restored);
        open(function, context, state);
    }

    /** Initializes a legacy sink or source function. */
    static void open(Object function, TaskContext context, OperatorLists state) throws Exception {
        if (function instanceof RichFunction) {
            ((RichFunction) function).setRuntimeContext(context.runtimeContext());
        }
        if (function instanceof CheckpointedFunction) {
            ((CheckpointedFunction) function).initializeState(state);
        }
        if (function instanceof RichFunction) {
            ((RichFunction) function).open(DefaultOpenContext.INSTANCE);
        }
    }

    /** Finds a class that Flink 2.0 has moved to the subpackage {@code legacy}. */
    static Class<?> legacyClass(String parent, String name) throws ClassNotFoundException {
        try {
            return Class.forName(parent + ".legacy." + name);
        } catch (ClassNotFoundException earlierFlink) {
            return Class.forName(parent + "." + name);
        }
    }

    private Long contextValue(String method) {
        switch (method) {
            case "currentProcessingTime": return System.currentTimeMillis();
            case "currentWatermark": return watermark;
            default: return null;
        }
    }

    @Override
    public void write(RowData row) throws Exception {
        invoke.invoke(function, row, rowContext);
    }

    /** A snapshot is the only flush of a function. With state or commits, it would have other effects too. */
    @Override
    public boolean flush() throws Exception {
        if (!isReplaceable()) {
            return false;
        }
        snapshot(latestCheckpoint);
        return true;
    }

    @Override
    public boolean isReplaceable() {
        return function instanceof CheckpointedFunction && !(function instanceof CheckpointListener) && state.isEmpty();
    }

    @Override
    public void onWatermark(long next) throws Exception {
        watermark = next;
        sinkFunction.getMethod("writeWatermark", Watermark.class).invoke(function, new Watermark(next));
    }

    @Override
    public List<byte[]> prepareCommit(boolean isEndOfInput) throws Exception {
        if (isEndOfInput) {
            sinkFunction.getMethod("finish").invoke(function);
        }
        return List.of();
    }

    @Override
    public byte[] snapshot(long checkpoint) throws Exception {
        latestCheckpoint = checkpoint;
        if (function instanceof CheckpointedFunction) {
            ((CheckpointedFunction) function).snapshotState(
                    new StateSnapshotContextSynchronousImpl(checkpoint, System.currentTimeMillis()));
        }
        return state.encode();
    }

    @Override
    public void onCheckpointComplete(long checkpoint) throws Exception {
        ((CheckpointListener) function).notifyCheckpointComplete(checkpoint);
    }

    @Override
    public void close() throws Exception {
        if (function instanceof RichFunction) {
            ((RichFunction) function).close();
        }
    }
}
