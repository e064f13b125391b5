package io.streamkeeper.planner.result;

import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Function;
import org.apache.flink.table.api.TableException;
import org.apache.flink.table.data.DecimalData;
import org.apache.flink.table.data.GenericArrayData;
import org.apache.flink.table.data.GenericMapData;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.types.logical.DecimalType;
import org.apache.flink.table.types.logical.IntType;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.MapType;
import org.apache.flink.table.types.logical.utils.LogicalTypeChecks;
import org.apache.flink.table.types.logical.utils.LogicalTypeUtils;

/**
 * Decodes columns into Flink's internal data structures. The file {@code crates/jvm/src/wire.rs} defines the
 * encoding: a validity bitmap, then offsets, values and child columns, all little endian.
 */
public final class ColumnReader {
    private static final int DECIMAL_BYTES = 16;
    private static final long NANOS_PER_MILLI = 1_000_000;

    private final ByteBuffer input;

    ColumnReader(byte[] data) {
        input = ByteBuffer.wrap(data).order(ByteOrder.LITTLE_ENDIAN);
    }

    /** Rejects the types that Flink represents differently, before a job is submitted. */
    public static void checkSupported(LogicalType type) {
        if (Set.of("RAW", "VARIANT", "BITMAP").contains(type.getTypeRoot().name())) {
            throw new TableException("A column of the type " + type + " cannot be collected. Cast it in the query.");
        }
        type.getChildren().forEach(ColumnReader::checkSupported);
    }

    /** Reads one column for each type, and combines them into rows. */
    GenericRowData[] readRows(List<LogicalType> types, int rows) {
        GenericRowData[] result = new GenericRowData[rows];
        Arrays.setAll(result, row -> new GenericRowData(types.size()));
        for (int field = 0; field < types.size(); field++) {
            Object[] values = read(types.get(field), rows);
            for (int row = 0; row < rows; row++) {
                result[row].setField(field, values[row]);
            }
        }
        return result;
    }

    Object[] read(LogicalType type, int rows) {
        byte[] validity = bytes((rows + 7) / 8);
        Function<Integer, Object> reader = valueReader(type, rows);
        Object[] values = new Object[rows];
        for (int row = 0; row < rows; row++) {
            // A null has a slot too, which must be consumed.
            Object value = reader.apply(row);
            values[row] = isSet(validity, row) ? value : null;
        }
        return values;
    }

    /** A function that must be called for each row, in order. */
    private Function<Integer, Object> valueReader(LogicalType type, int rows) {
        switch (type.getTypeRoot()) {
            case NULL:
                return row -> null;
            case BOOLEAN:
                byte[] bits = bytes((rows + 7) / 8);
                return row -> isSet(bits, row);
            case TINYINT:
                return row -> input.get();
            case SMALLINT:
                return row -> input.getShort();
            case INTEGER:
            case DATE:
            case TIME_WITHOUT_TIME_ZONE:
            case INTERVAL_YEAR_MONTH:
                return row -> input.getInt();
            case BIGINT:
            case INTERVAL_DAY_TIME:
                return row -> input.getLong();
            case FLOAT:
                return row -> input.getFloat();
            case DOUBLE:
                return row -> input.getDouble();
            case DECIMAL:
                return row -> decimal((DecimalType) type);
            case TIMESTAMP_WITHOUT_TIME_ZONE:
            case TIMESTAMP_WITH_LOCAL_TIME_ZONE:
                int precision = LogicalTypeChecks.getPrecision(type);
                long perMilli = precision <= 3 ? 1 : precision <= 6 ? 1_000 : NANOS_PER_MILLI;
                return row -> timestamp(input.getLong(), perMilli);
            case ROW:
                GenericRowData[] children = readRows(type.getChildren(), rows);
                return row -> children[row];
            default:
                int[] offsets = new int[rows + 1];
                Arrays.setAll(offsets, i -> input.getInt());
                return variableLengthReader(type, offsets);
        }
    }

    private Function<Integer, Object> variableLengthReader(LogicalType type, int[] offsets) {
        int total = offsets[offsets.length - 1];
        switch (type.getTypeRoot()) {
            case CHAR:
            case VARCHAR:
                return row -> StringData.fromBytes(bytes(offsets[row + 1] - offsets[row]));
            case BINARY:
            case VARBINARY:
                return row -> bytes(offsets[row + 1] - offsets[row]);
            case ARRAY:
                LogicalType element = type.getChildren().get(0);
                Object[] elements = read(element, total);
                // Flink's converters expect an array of the element's own class.
                Class<?> elementClass = LogicalTypeUtils.toInternalConversionClass(element);
                return row -> {
                    int length = offsets[row + 1] - offsets[row];
                    Object[] array = (Object[]) java.lang.reflect.Array.newInstance(elementClass, length);
                    System.arraycopy(elements, offsets[row], array, 0, length);
                    return new GenericArrayData(array);
                };
            case MAP:
            case MULTISET:
                Object[] keys = read(type.getChildren().get(0), total);
                Object[] values = read(type instanceof MapType ? type.getChildren().get(1) : new IntType(), total);
                return row -> {
                    Map<Object, Object> map = new LinkedHashMap<>();
                    for (int i = offsets[row]; i < offsets[row + 1]; i++) {
                        map.put(keys[i], values[i]);
                    }
                    return new GenericMapData(map);
                };
            default:
                throw new TableException("A column of the type " + type + " cannot be collected.");
        }
    }

    private DecimalData decimal(DecimalType type) {
        byte[] bigEndian = new byte[DECIMAL_BYTES];
        for (int i = DECIMAL_BYTES - 1; i >= 0; i--) {
            bigEndian[i] = input.get();
        }
        return DecimalData.fromUnscaledBytes(bigEndian, type.getPrecision(), type.getScale());
    }

    private static TimestampData timestamp(long value, long perMilli) {
        int nanos = (int) (Math.floorMod(value, perMilli) * (NANOS_PER_MILLI / perMilli));
        return TimestampData.fromEpochMillis(Math.floorDiv(value, perMilli), nanos);
    }

    private byte[] bytes(int length) {
        byte[] bytes = new byte[length];
        input.get(bytes);
        return bytes;
    }

    private static boolean isSet(byte[] bits, int index) {
        return (bits[index / 8] >> index % 8 & 1) != 0;
    }
}
