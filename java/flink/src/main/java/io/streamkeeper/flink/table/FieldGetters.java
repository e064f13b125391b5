package io.streamkeeper.flink.table;

import java.util.List;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.types.DataType;

/** Reads the fields of rows, whatever their representation. */
final class FieldGetters {
    private FieldGetters() {}

    /** A getter for each field of a row type. They also accept NULL in a NOT NULL field. */
    static RowData.FieldGetter[] of(DataType rowType) {
        List<DataType> types = DataType.getFieldDataTypes(rowType);
        RowData.FieldGetter[] getters = new RowData.FieldGetter[types.size()];
        for (int field = 0; field < getters.length; field++) {
            getters[field] = RowData.createFieldGetter(types.get(field).getLogicalType().copy(true), field);
        }
        return getters;
    }

    /** A row of the given columns of another row. */
    static GenericRowData project(RowData row, RowData.FieldGetter[] getters, int[] columns) {
        GenericRowData projected = new GenericRowData(columns.length);
        for (int i = 0; i < columns.length; i++) {
            projected.setField(i, getters[columns[i]].getFieldOrNull(row));
        }
        return projected;
    }
}
