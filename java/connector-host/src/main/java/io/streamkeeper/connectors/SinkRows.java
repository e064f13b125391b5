package io.streamkeeper.connectors;

import java.time.ZoneId;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.Column;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.LogicalTypeRoot;
import org.apache.flink.table.types.logical.TinyIntType;
import org.apache.flink.types.RowKind;

/** Turns the task's batches into the rows and row kinds that a sink expects. Each row is a new object. */
final class SinkRows {
    private final List<ColumnReader> columns = new ArrayList<>();
    private final ColumnReader kinds;
    /** The column of each field of the sink's rows, or null if the field is always NULL. */
    private ColumnReader[] fields;
    /** The fields that hold a local time, but that the sink takes as an instant. */
    private int[] localTimes = {};
    private final int physicalColumns;
    private final ZoneId zone;
    private ColumnReader[] primaryKey;
    private final boolean takesUpdateBefore;

    SinkRows(TableDefinition table, boolean isChangelog, ChangelogMode mode) {
        table.physical.forEach(column -> columns.add(new ColumnReader(column.getDataType().getLogicalType())));
        fields = columns.toArray(ColumnReader[]::new);
        physicalColumns = fields.length;
        writtenMetadata(table).forEach(column -> columns.add(new ColumnReader(column.getDataType().getLogicalType())));
        kinds = isChangelog ? new ColumnReader(new TinyIntType()) : null;
        zone = table.timeZone();
        primaryKey = Arrays.stream(table.primaryKey()).mapToObj(columns::get).toArray(ColumnReader[]::new);
        takesUpdateBefore = mode.contains(RowKind.UPDATE_BEFORE);
    }

    /** Never turns the old row of an update into a delete, which would discard all that was merged into its key. */
    void dropUnwantedOldRows() {
        primaryKey = new ColumnReader[0];
    }

    /** Matches the columns by name to those that the catalog's table has now. */
    void arrangeAsStored(TableDefinition table) {
        fields = new ColumnReader[table.sourceColumns().size()];
        for (int declared = 0; declared < physicalColumns; declared++) {
            fields[table.sourceIndex(declared)] = columns.get(declared);
        }
    }

    static List<Column.MetadataColumn> writtenMetadata(TableDefinition table) {
        return table.metadata.stream().filter(column -> !column.isVirtual()).collect(Collectors.toList());
    }

    /** Appends a field with the written metadata column of this index, which the sink takes as {@code wanted}. */
    void addMetadata(int index, Column column, LogicalType wanted) {
        LogicalType declared = column.getDataType().getLogicalType();
        boolean isInstant = wanted.is(LogicalTypeRoot.TIMESTAMP_WITH_LOCAL_TIME_ZONE);
        if (isInstant && declared.is(LogicalTypeRoot.TIMESTAMP_WITHOUT_TIME_ZONE)) {
            localTimes = IntStream.concat(Arrays.stream(localTimes), IntStream.of(fields.length)).toArray();
        } else if (!hasSameClasses(declared, wanted)) {
            throw new ValidationException(String.format(
                    "the metadata column '%s' must have the type %s to be written", column.getName(), wanted));
        }
        fields = Arrays.copyOf(fields, fields.length + 1);
        fields[fields.length - 1] = columns.get(physicalColumns + index);
    }

    private static boolean hasSameClasses(LogicalType one, LogicalType other) {
        List<LogicalType> children = one.getChildren();
        return one.getTypeRoot() == other.getTypeRoot() && children.size() == other.getChildren().size()
                && IntStream.range(0, children.size())
                        .allMatch(i -> hasSameClasses(children.get(i), other.getChildren().get(i)));
    }

    /** Takes the batch of a payload, and returns its number of rows. */
    int load(Input in) {
        int rows = in.count();
        columns.forEach(column -> column.load(in, rows));
        if (kinds != null) {
            kinds.load(in, rows);
        }
        return rows;
    }

    /** Drops the loaded batch, so that idle sinks do not fill a shared heap. */
    void release() {
        columns.forEach(ColumnReader::release);
        if (kinds != null) {
            kinds.release();
        }
    }

    /** A row of the batch, or null if the sink does not need it. */
    RowData get(int index, int rows) {
        RowKind kind = kindOf(index);
        if (kind == RowKind.UPDATE_BEFORE && !takesUpdateBefore) {
            // An upsert replaces the old row only if it has the same key.
            if (primaryKey.length == 0 || index + 1 < rows && isReplacedByNext(index)) {
                return null;
            }
            kind = RowKind.DELETE;
        }
        GenericRowData row = ColumnReader.row(fields, index);
        row.setRowKind(kind);
        for (int field : localTimes) {
            if (!row.isNullAt(field)) {
                TimestampData local = (TimestampData) row.getField(field);
                row.setField(field, TimestampData.fromInstant(local.toLocalDateTime().atZone(zone).toInstant()));
            }
        }
        return row;
    }

    private RowKind kindOf(int index) {
        return kinds == null ? RowKind.INSERT : RowKind.fromByteValue((Byte) kinds.get(index));
    }

    private boolean isReplacedByNext(int index) {
        for (ColumnReader key : primaryKey) {
            if (!Objects.deepEquals(key.get(index), key.get(index + 1))) {
                return false;
            }
        }
        return kindOf(index + 1) == RowKind.UPDATE_AFTER;
    }
}
