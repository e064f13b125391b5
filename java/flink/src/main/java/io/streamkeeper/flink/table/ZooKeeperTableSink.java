package io.streamkeeper.flink.table;

import io.streamkeeper.flink.Znode;
import io.streamkeeper.flink.ZnodeEncoder;
import io.streamkeeper.flink.ZnodeSelection;
import io.streamkeeper.flink.ZnodeSink;
import java.io.IOException;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.format.EncodingFormat;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.sink.SinkV2Provider;
import org.apache.flink.table.data.RowData;
import org.apache.flink.types.RowKind;

/** Maintains one znode for each key of a table. A table without a key is a single znode, which one subtask writes. */
final class ZooKeeperTableSink implements DynamicTableSink {
    private final ZnodeTable table;
    private final EncodingFormat<SerializationSchema<RowData>> format;
    private final long maxDocumentBytes;

    ZooKeeperTableSink(ZnodeTable table, EncodingFormat<SerializationSchema<RowData>> format, long maxDocumentBytes) {
        this.table = table;
        this.format = format;
        this.maxDocumentBytes = maxDocumentBytes;
    }

    @Override
    public ChangelogMode getChangelogMode(ChangelogMode requested) {
        if (table.keyColumn == ZnodeTable.NO_KEY || requested.containsOnly(RowKind.INSERT)) {
            return requested;
        }
        return ChangelogMode.newBuilder().addContainedKind(RowKind.INSERT).addContainedKind(RowKind.UPDATE_AFTER)
                .addContainedKind(RowKind.DELETE).build();
    }

    @Override
    public SinkRuntimeProvider getSinkRuntimeProvider(Context context) {
        RowEncoder encoder = new RowEncoder(table, format.createRuntimeEncoder(context, table.valueType()));
        ZnodeSink<RowData> sink = new ZnodeSink<>(table.settings, encoder, maxDocumentBytes);
        return table.keyColumn == ZnodeTable.NO_KEY ? SinkV2Provider.of(sink, 1) : SinkV2Provider.of(sink);
    }

    @Override
    public DynamicTableSink copy() {
        return new ZooKeeperTableSink(table, format, maxDocumentBytes);
    }

    @Override
    public String asSummaryString() {
        return "ZooKeeper " + table.selection;
    }

    private static final class RowEncoder implements ZnodeEncoder<RowData> {
        private static final long serialVersionUID = 1;

        private final ZnodeSelection selection;
        private final int keyColumn;
        private final int[] valueColumns;
        private final RowData.FieldGetter[] getters;
        private final SerializationSchema<RowData> format;

        RowEncoder(ZnodeTable table, SerializationSchema<RowData> format) {
            selection = table.selection;
            keyColumn = table.keyColumn;
            valueColumns = table.valueColumns;
            getters = FieldGetters.of(table.physicalType);
            this.format = format;
        }

        @Override
        public void open(SerializationSchema.InitializationContext context) throws Exception {
            format.open(context);
        }

        @Override
        public Znode encode(RowData row) throws IOException {
            String key = keyColumn == ZnodeTable.NO_KEY ? null : row.getString(keyColumn).toString();
            String path = selection.pathOf(key);
            if (!selection.contains(path)) {
                throw new IOException("The key '" + key + "' does not name a znode of the table at " + selection
                        + ": it must not be empty, and may contain '/' only with 'mode' = 'tree'.");
            }
            if (row.getRowKind() == RowKind.DELETE || row.getRowKind() == RowKind.UPDATE_BEFORE) {
                return new Znode(path, null);
            }

            // The raw format returns null for NULL.
            byte[] data = format.serialize(FieldGetters.project(row, getters, valueColumns));
            return new Znode(path, data == null ? new byte[0] : data);
        }
    }
}
