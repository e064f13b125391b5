package io.streamkeeper.flink.table;

import io.streamkeeper.flink.FormatContext;
import io.streamkeeper.flink.ZnodeChange;
import io.streamkeeper.flink.ZnodeSelection;
import io.streamkeeper.flink.ZnodeWatch;
import io.streamkeeper.flink.ZooKeeperSettings;
import java.io.IOException;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.functions.FunctionContext;
import org.apache.flink.table.functions.LookupFunction;

/** Serves a lookup join from a watched copy of the table, so ZooKeeper is not queried per row. */
public final class ZnodeLookupFunction extends LookupFunction {
    private static final long serialVersionUID = 1;

    private final ZooKeeperSettings settings;
    private final ZnodeSelection selection;
    private final RowDecoder decoder;
    private final RowData.FieldGetter[] getters;
    private final int[] lookupColumns;
    private transient ZnodeWatch watch;
    /** The rows by lookup key, and then by path. */
    private transient Map<RowData, Map<String, RowData>> index;

    ZnodeLookupFunction(ZnodeTable table, RowDecoder decoder, RowData.FieldGetter[] getters, int[] lookupColumns) {
        settings = table.settings;
        selection = table.selection;
        this.decoder = decoder;
        this.getters = getters;
        this.lookupColumns = lookupColumns;
    }

    @Override
    public void open(FunctionContext context) throws Exception {
        decoder.open(new FormatContext(context.getMetricGroup()));
        index = new HashMap<>();
        watch = ZnodeWatch.start(settings, selection);
        watch.awaitLoaded();
    }

    /** The key is a {@code GenericRowData}, like those of the index. */
    @Override
    public Collection<RowData> lookup(RowData key) throws IOException {
        for (ZnodeChange change = watch.poll(); change != null; change = watch.poll()) {
            apply(change);
        }
        Map<String, RowData> matches = index.get(key);
        return matches == null ? List.of() : matches.values();
    }

    private void apply(ZnodeChange change) throws IOException {
        RowData before = decoder.toRow(change.before);
        if (before != null) {
            RowData key = FieldGetters.project(before, getters, lookupColumns);
            Map<String, RowData> matches = index.get(key);
            matches.remove(change.before.path);
            if (matches.isEmpty()) {
                index.remove(key);
            }
        }

        RowData after = decoder.toRow(change.after);
        if (after != null) {
            RowData key = FieldGetters.project(after, getters, lookupColumns);
            index.computeIfAbsent(key, absent -> new HashMap<>()).put(change.after.path, after);
        }
    }

    @Override
    public void close() throws InterruptedException {
        if (watch != null) {
            watch.close();
        }
    }
}
