package io.streamkeeper.connectors;

import java.lang.reflect.Array;
import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.Map;
import org.apache.flink.core.memory.MemorySegment;
import org.apache.flink.core.memory.MemorySegmentFactory;
import org.apache.flink.table.data.ArrayData;
import org.apache.flink.table.data.DecimalData;
import org.apache.flink.table.data.GenericArrayData;
import org.apache.flink.table.data.GenericMapData;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.MapData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.data.binary.BinaryStringData;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.utils.LogicalTypeUtils;

/** Reads the values of one column from the buffers that {@link ColumnWriter} describes, as Flink's internal classes. */
final class ColumnReader {
    private final ColumnType layout;
    private final ColumnReader[] children;
    /** Flink hands an array of boxed numbers on as it is, so it must have their class. */
    private final Class<?> internalClass;

    private ByteBuffer buffer;
    private MemorySegment[] segments;
    private int validity;
    private int offsets;
    private int values;

    ColumnReader(LogicalType type) {
        layout = new ColumnType(type);
        children = layout.children.stream().map(ColumnReader::new).toArray(ColumnReader[]::new);
        internalClass = LogicalTypeUtils.toInternalConversionClass(type);
    }

    /** Takes the next column of a payload. Strings keep referring to the payload, which must not be reused. */
    void load(Input in, int rows) {
        int bitmapBytes = (rows + 7) / 8;
        buffer = in.buffer;
        segments = new MemorySegment[] {MemorySegmentFactory.wrap(buffer.array())};
        validity = in.skip(bitmapBytes);
        offsets = in.skip(layout.hasOffsets ? Integer.BYTES * (rows + 1) : 0);
        int end = layout.hasOffsets ? offset(rows) : rows;
        int variableBytes = layout.hasOffsets && children.length == 0 ? end : 0;
        values = in.skip(layout.kind == ColumnType.Kind.BOOLEAN
                ? bitmapBytes : variableBytes + rows * layout.kind.width);
        for (ColumnReader child : children) {
            child.load(in, end);
        }
    }

    /** Drops the payload. The values that were read stay valid. */
    void release() {
        buffer = null;
        segments = null;
        for (ColumnReader child : children) {
            child.release();
        }
    }

    private int offset(int row) {
        return buffer.getInt(offsets + Integer.BYTES * row);
    }

    private boolean bit(int bitmap, int row) {
        return (buffer.get(bitmap + (row >> 3)) >> (row & 7) & 1) != 0;
    }

    Object get(int row) {
        if (!bit(validity, row)) {
            return null;
        }
        int at = values + row * layout.kind.width;
        switch (layout.kind) {
            case BOOLEAN: return bit(values, row);
            case BYTE: return buffer.get(at);
            case SHORT: return buffer.getShort(at);
            case INT: return buffer.getInt(at);
            case LONG: return buffer.getLong(at);
            case FLOAT: return buffer.getFloat(at);
            case DOUBLE: return buffer.getDouble(at);
            case DECIMAL: return decimal(buffer.getLong(at + Long.BYTES), buffer.getLong(at));
            case TIMESTAMP: return timestamp(buffer.getLong(at));
            case STRING: return BinaryStringData.fromAddress(segments, at + offset(row), offset(row + 1) - offset(row));
            case BINARY: return Arrays.copyOfRange(buffer.array(), at + offset(row), at + offset(row + 1));
            case ARRAY: return array(offset(row), offset(row + 1));
            case MAP: return map(offset(row), offset(row + 1));
            case ROW: return row(children, row);
            default: return null;
        }
    }

    static GenericRowData row(ColumnReader[] columns, int row) {
        GenericRowData fields = new GenericRowData(columns.length);
        for (int i = 0; i < columns.length; i++) {
            fields.setField(i, columns[i] == null ? null : columns[i].get(row));
        }
        return fields;
    }

    private DecimalData decimal(long high, long low) {
        if (DecimalData.isCompact(layout.precision)) {
            return DecimalData.fromUnscaledLong(low, layout.precision, layout.scale);
        }
        byte[] digits = ByteBuffer.allocate(layout.kind.width).putLong(high).putLong(low).array();
        return DecimalData.fromUnscaledBytes(digits, layout.precision, layout.scale);
    }

    private TimestampData timestamp(long units) {
        int nanos = Math.floorMod(units, layout.unitsPerMilli) * (ColumnType.NANOS_PER_MILLI / layout.unitsPerMilli);
        return TimestampData.fromEpochMillis(Math.floorDiv(units, layout.unitsPerMilli), nanos);
    }

    private ArrayData array(int start, int end) {
        Object[] elements = (Object[]) Array.newInstance(children[0].internalClass, end - start);
        Arrays.setAll(elements, i -> children[0].get(start + i));
        return new GenericArrayData(elements);
    }

    private MapData map(int start, int end) {
        Map<Object, Object> entries = new LinkedHashMap<>();
        for (int i = start; i < end; i++) {
            entries.put(children[0].get(i), children[1].get(i));
        }
        return new GenericMapData(entries);
    }
}
