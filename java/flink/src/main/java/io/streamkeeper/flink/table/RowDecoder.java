package io.streamkeeper.flink.table;

import io.streamkeeper.flink.Znode;
import io.streamkeeper.flink.ZnodeChange;
import io.streamkeeper.flink.ZnodeDecoder;
import io.streamkeeper.flink.ZnodeSelection;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Consumer;
import org.apache.flink.api.common.functions.util.ListCollector;
import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.StringData;
import org.apache.flink.types.RowKind;

/**
 * Converts znodes to rows, and their changes to a changelog.
 *
 * <p>Invariant: a retracted row is decoded from the znode that was emitted, so it equals the emitted row.
 */
final class RowDecoder implements ZnodeDecoder<RowData> {
    private static final long serialVersionUID = 1;

    private final ZnodeSelection selection;
    private final int keyColumn;
    private final int[] valueColumns;
    private final RowData.FieldGetter[] valueGetters;
    private final DeserializationSchema<RowData> format;
    /** Whether the format has fields, all of which are NULL in an empty znode. */
    private final boolean isStructured;
    private final MetadataColumn[] metadata;
    private final TypeInformation<RowData> producedType;

    RowDecoder(ZnodeTable table, DeserializationSchema<RowData> format, boolean isStructured,
            List<MetadataColumn> metadata, TypeInformation<RowData> producedType) {
        selection = table.selection;
        keyColumn = table.keyColumn;
        valueColumns = table.valueColumns;
        valueGetters = FieldGetters.of(table.valueType());
        this.format = format;
        this.isStructured = isStructured;
        this.metadata = metadata.toArray(new MetadataColumn[0]);
        this.producedType = producedType;
    }

    @Override
    public void open(DeserializationSchema.InitializationContext context) throws Exception {
        format.open(context);
    }

    @Override
    public void decode(ZnodeChange change, Consumer<RowData> out) throws IOException {
        RowData before = toRow(change.before);
        RowData after = toRow(change.after);
        if (before != null) {
            before.setRowKind(after == null ? RowKind.DELETE : RowKind.UPDATE_BEFORE);
            out.accept(before);
        }
        if (after != null) {
            after.setRowKind(before == null ? RowKind.INSERT : RowKind.UPDATE_AFTER);
            out.accept(after);
        }
    }

    /** The znode's row. It is null if the znode is, or if the format skips its data. */
    RowData toRow(Znode znode) throws IOException {
        RowData values = znode == null ? null : decodeValues(znode);
        if (values == null) {
            return null;
        }

        int physicalCount = valueColumns.length + (keyColumn == ZnodeTable.NO_KEY ? 0 : 1);
        GenericRowData row = new GenericRowData(physicalCount + metadata.length);
        if (keyColumn != ZnodeTable.NO_KEY) {
            row.setField(keyColumn, StringData.fromString(selection.keyOf(znode.path)));
        }
        for (int i = 0; i < valueColumns.length; i++) {
            row.setField(valueColumns[i], valueGetters[i].getFieldOrNull(values));
        }
        for (int i = 0; i < metadata.length; i++) {
            row.setField(physicalCount + i, metadata[i].getter.apply(znode));
        }
        return row;
    }

    private RowData decodeValues(Znode znode) throws IOException {
        if (isStructured && znode.text().isBlank()) {
            return new GenericRowData(valueColumns.length);
        }

        List<RowData> rows = new ArrayList<>();
        try {
            format.deserialize(znode.data, new ListCollector<>(rows));
        } catch (IOException | RuntimeException e) {
            throw new IOException(znode.path + ": malformed document", e);
        }
        if (rows.size() > 1) {
            throw new IOException(znode.path + ": a znode is one row, but this one holds " + rows.size() + " records");
        }
        return rows.isEmpty() ? null : rows.get(0);
    }

    @Override
    public TypeInformation<RowData> getProducedType() {
        return producedType;
    }
}
