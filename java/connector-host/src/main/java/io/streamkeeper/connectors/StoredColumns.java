package io.streamkeeper.connectors;

import java.util.ArrayList;
import java.util.List;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.Column;
import org.apache.flink.table.catalog.ResolvedSchema;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.table.types.logical.utils.LogicalTypeChecks;

/**
 * The physical columns that a catalog has for a table now. A job has those from when it was submitted, and the table
 * may have been altered since. They are matched by name, and only if their values have the same layout.
 */
final class StoredColumns {
    final List<Column> columns = new ArrayList<>();
    final List<String> key;

    StoredColumns(CatalogTable table) {
        Schema schema = Schemas.of(table);
        key = schema.getPrimaryKey().map(Schema.UnresolvedPrimaryKey::getColumnNames).orElse(List.of());
        for (Schema.UnresolvedColumn column : schema.getColumns()) {
            if (column instanceof Schema.UnresolvedPhysicalColumn) {
                DataType type = Types.INSTANCE.createDataType(((Schema.UnresolvedPhysicalColumn) column).getDataType());
                columns.add(Column.physical(column.getName(), key.contains(column.getName()) ? type.notNull() : type)
                        .withComment(column.getComment().orElse(null)));
            }
        }
    }

    /** The position of a declared column, or -1 if it was dropped or its type has changed. */
    int indexOf(Column declared) {
        return IntStream.range(0, columns.size())
                .filter(index -> columns.get(index).getName().equals(declared.getName()))
                .filter(index -> isSameLayout(typeOf(columns.get(index)), typeOf(declared)))
                .findFirst().orElse(-1);
    }

    /** The stored form of a column, or the column itself if it has none. */
    Column storedForm(Column declared) {
        int index = declared.isPhysical() ? indexOf(declared) : -1;
        return index < 0 ? declared : columns.get(index);
    }

    ResolvedSchema withStoredTypes(ResolvedSchema schema) {
        return new ResolvedSchema(schema.getColumns().stream().map(this::storedForm).collect(Collectors.toList()),
                schema.getWatermarkSpecs(), schema.getPrimaryKey().orElse(null));
    }

    private static LogicalType typeOf(Column column) {
        return column.getDataType().getLogicalType();
    }

    private static boolean isSameLayout(LogicalType stored, LogicalType declared) {
        List<LogicalType> children = stored.getChildren();
        if (stored.getTypeRoot() != declared.getTypeRoot() || children.size() != declared.getChildren().size()) {
            return false;
        }
        switch (stored.getTypeRoot()) {
            case DECIMAL: case TIMESTAMP_WITHOUT_TIME_ZONE: case TIMESTAMP_WITH_LOCAL_TIME_ZONE:
                return stored.copy(true).asSerializableString().equals(declared.copy(true).asSerializableString());
            default:
                boolean hasSameFields = !(stored instanceof RowType)
                        || LogicalTypeChecks.getFieldNames(stored).equals(LogicalTypeChecks.getFieldNames(declared));
                return hasSameFields && IntStream.range(0, children.size())
                        .allMatch(index -> isSameLayout(children.get(index), declared.getChildren().get(index)));
        }
    }
}
