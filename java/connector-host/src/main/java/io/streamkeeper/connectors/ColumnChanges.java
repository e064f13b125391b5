package io.streamkeeper.connectors;

import java.util.List;
import java.util.stream.IntStream;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.Catalog;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.Column;
import org.apache.flink.table.catalog.ObjectPath;
import org.apache.flink.table.catalog.ResolvedCatalogTable;
import org.apache.flink.table.catalog.ResolvedSchema;
import org.apache.flink.table.catalog.TableChange;
import org.apache.flink.table.catalog.exceptions.TableNotExistException;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.LogicalTypeFamily;
import org.apache.flink.table.types.logical.utils.LogicalTypeCasts;

/** Lists and changes the physical columns of a catalog's table. */
final class ColumnChanges {
    private ColumnChanges() {}

    static Output list(CatalogTable table) {
        StoredColumns stored = new StoredColumns(table);
        Output out = new Output().count(stored.columns.size());
        for (Column column : stored.columns) {
            out.text(column.getName()).text(column.getComment().orElse("")).flag(stored.key.contains(column.getName()));
        }
        return out;
    }

    static void apply(Catalog catalog, ObjectPath path, Input in) throws TableNotExistException {
        CatalogTable table = (CatalogTable) catalog.getTable(path);
        List<Column> columns = new StoredColumns(table).columns;
        Schema schema = Schemas.of(table);
        // The catalog would drop the expressions, which cannot be resolved here.
        if (schema.getColumns().size() > columns.size() || !schema.getWatermarkSpecs().isEmpty()) {
            throw new ValidationException("cannot alter a table that has computed columns or a watermark: drop them");
        }
        catalog.alterTable(path, new ResolvedCatalogTable(table, ResolvedSchema.of(columns)), read(in, columns), false);
    }

    private static List<TableChange> read(Input in, List<Column> columns) {
        String kind = in.text();
        switch (kind) {
            case "add":
                return List.of(TableChange.add(NewObjects.readColumn(in), after(in.optionalText())));
            case "retype":
                return retype(columns, NewObjects.readColumn(in));
            case "rename":
                return List.of(TableChange.modifyColumnName(columns.get(indexOf(columns, in.text())), in.text()));
            case "drop":
                return List.of(TableChange.dropColumn(in.text()));
            default:
                throw new IllegalArgumentException("unknown change of a column: " + kind);
        }
    }

    /** Old values are cast when they are read, so the column is replaced if a cast could fail. */
    private static List<TableChange> retype(List<Column> columns, Column next) {
        int index = indexOf(columns, next.getName());
        Column old = columns.get(index);
        LogicalType from = old.getDataType().getLogicalType();
        LogicalType to = next.getDataType().getLogicalType();
        if (to.is(LogicalTypeFamily.NUMERIC) && LogicalTypeCasts.supportsImplicitCast(from, to)) {
            return List.of(TableChange.modifyPhysicalColumnType(old, next.getDataType()),
                    TableChange.modifyColumnComment(old, next.getComment().orElse(null)));
        }
        String previous = index == 0 ? null : columns.get(index - 1).getName();
        return List.of(TableChange.dropColumn(old.getName()), TableChange.add(next, after(previous)));
    }

    private static TableChange.ColumnPosition after(String previous) {
        return previous == null ? TableChange.ColumnPosition.first() : TableChange.ColumnPosition.after(previous);
    }

    private static int indexOf(List<Column> columns, String name) {
        return IntStream.range(0, columns.size()).filter(index -> columns.get(index).getName().equals(name)).findFirst()
                .orElseThrow(() -> new ValidationException("the table has no column `" + name + "`"));
    }
}
