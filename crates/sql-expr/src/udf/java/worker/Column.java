import java.math.BigDecimal;
import java.math.BigInteger;
import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.data.ArrayData;
import org.apache.flink.table.data.DecimalData;
import org.apache.flink.table.data.GenericArrayData;
import org.apache.flink.table.data.GenericMapData;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.MapData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.data.binary.BinaryStringData;
import org.apache.flink.table.types.logical.IntType;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.utils.LogicalTypeChecks;

/**
 * Values of one type, between the buffers of Arrow and Flink's internal classes.
 *
 * <p>A column is a bit for each row that is not NULL; then, as far as its type has them, offsets from 0 on, values, and the columns within it.
 */
final class Column {
    private static final int NULL = 0, BOOLEAN = 1, BYTE = 2, SHORT = 3, INT = 4, LONG = 5, FLOAT = 6, DOUBLE = 7, DECIMAL = 8, TIMESTAMP = 9;
    private static final int STRING = 10, BINARY = 11, ARRAY = 12, MAP = 13, ROW = 14;
    /** Bytes of a value, by kind. */
    private static final int[] WIDTHS = {0, 0, 1, 2, 4, 8, 4, 8, 16, 8, 0, 0, 0, 0, 0};

    private final LogicalType type;
    private final int kind;
    private final Column[] parts;
    /** Of each part: takes it out of a row, or out of an array. */
    private final Object[] getters;
    private int precision, scale;
    /** Of a timestamp. */
    private long unitsPerMilli;

    private final Bytes present = new Bytes(), ends = new Bytes(), values = new Bytes();
    private int rows;

    Column(LogicalType type) throws Exception {
        this.type = type;
        kind = kind(type);
        List<LogicalType> children = kind >= ARRAY ? type.getChildren() : new java.util.ArrayList<LogicalType>();
        parts = new Column[kind == MAP ? 2 : children.size()];
        getters = new Object[parts.length];
        for (int i = 0; i < parts.length; i++) {
            // A multiset is a map to counts.
            LogicalType part = i < children.size() ? (LogicalType) children.get(i) : (LogicalType) new IntType(false);
            parts[i] = new Column(part);
            getters[i] = kind == ROW
                    ? RowData.class.getMethod("createFieldGetter", LogicalType.class, int.class).invoke(null, part.copy(true), i)
                    : ArrayData.class.getMethod("createElementGetter", LogicalType.class).invoke(null, part.copy(true));
        }
        if (kind == DECIMAL || kind == TIMESTAMP) {
            precision = LogicalTypeChecks.getPrecision(type);
            scale = kind == DECIMAL ? LogicalTypeChecks.getScale(type) : 0;
            unitsPerMilli = precision <= 3 ? 1 : precision <= 6 ? 1000 : 1000000;
        }
    }

    private static int kind(LogicalType type) {
        switch (type.getTypeRoot().name()) {
            case "NULL": return NULL;
            case "BOOLEAN": return BOOLEAN;
            case "TINYINT": return BYTE;
            case "SMALLINT": return SHORT;
            case "INTEGER": case "DATE": case "TIME_WITHOUT_TIME_ZONE": case "INTERVAL_YEAR_MONTH": return INT;
            case "BIGINT": case "INTERVAL_DAY_TIME": return LONG;
            case "FLOAT": return FLOAT;
            case "DOUBLE": return DOUBLE;
            case "DECIMAL": return DECIMAL;
            case "TIMESTAMP_WITHOUT_TIME_ZONE": case "TIMESTAMP_WITH_LOCAL_TIME_ZONE": return TIMESTAMP;
            case "CHAR": case "VARCHAR": return STRING;
            case "BINARY": case "VARBINARY": return BINARY;
            case "ARRAY": return ARRAY;
            case "MAP": case "MULTISET": return MAP;
            case "ROW": case "STRUCTURED_TYPE": return ROW;
            default:
                throw new ValidationException("it takes or gives " + type.asSummaryString() + ", which a function of Java cannot here");
        }
    }

    boolean isRow() {
        return kind == ROW;
    }

    /** The type as SQL writes it; that of a class with fields is a ROW. */
    String text() {
        String nulls = type.isNullable() ? "" : " NOT NULL";
        if (kind < ARRAY) {
            return type.asSerializableString();
        }
        boolean isSet = type.getTypeRoot().name().equals("MULTISET");
        StringBuilder text = new StringBuilder(kind == ROW ? "ROW" : type.getTypeRoot().name()).append("<");
        for (int i = 0; i < (isSet ? 1 : parts.length); i++) {
            text.append(i == 0 ? "" : ", ");
            if (kind == ROW) {
                text.append("`").append(((String) LogicalTypeChecks.getFieldNames(type).get(i)).replace("`", "``")).append("` ");
            }
            text.append(parts[i].text());
        }
        return text.append(">").append(nulls).toString();
    }

    Object[] read(ByteBuffer in, int count) {
        byte[] isPresent = take(in, (count + 7) / 8);
        int[] offsets = new int[kind >= STRING && kind != ROW ? count + 1 : 0];
        for (int i = 0; i < offsets.length; i++) {
            offsets[i] = in.getInt();
        }
        int start = in.position();
        int length = kind == BOOLEAN ? (count + 7) / 8 : kind == STRING || kind == BINARY ? offsets[count] : count * WIDTHS[kind];
        in.position(start + length);
        Object[][] within = new Object[parts.length][];
        for (int i = 0; i < parts.length; i++) {
            within[i] = parts[i].read(in, kind == ROW ? count : offsets[count]);
        }
        Object[] read = new Object[count];
        for (int row = 0; row < count; row++) {
            if ((isPresent[row >> 3] >> (row & 7) & 1) != 0) {
                read[row] = kind >= ARRAY ? nested(within, offsets, row) : plain(in, start, offsets, row);
            }
        }
        return read;
    }

    private static byte[] take(ByteBuffer in, int length) {
        byte[] bytes = new byte[length];
        in.get(bytes);
        return bytes;
    }

    private Object plain(ByteBuffer in, int start, int[] offsets, int row) {
        int at = start + row * WIDTHS[kind];
        switch (kind) {
            case BOOLEAN: return Boolean.valueOf((in.get(start + (row >> 3)) >> (row & 7) & 1) != 0);
            case BYTE: return Byte.valueOf(in.get(at));
            case SHORT: return Short.valueOf(in.getShort(at));
            case INT: return Integer.valueOf(in.getInt(at));
            case LONG: return Long.valueOf(in.getLong(at));
            case FLOAT: return Float.valueOf(in.getFloat(at));
            case DOUBLE: return Double.valueOf(in.getDouble(at));
            case DECIMAL:
                if (precision <= 18) {
                    return DecimalData.fromUnscaledLong(in.getLong(at), precision, scale);
                }
                byte[] digits = ByteBuffer.allocate(16).putLong(in.getLong(at + 8)).putLong(in.getLong(at)).array();
                return DecimalData.fromBigDecimal(new BigDecimal(new BigInteger(digits), scale), precision, scale);
            case TIMESTAMP:
                long units = in.getLong(at);
                int nanos = (int) (Math.floorMod(units, unitsPerMilli) * (1000000 / unitsPerMilli));
                return TimestampData.fromEpochMillis(Math.floorDiv(units, unitsPerMilli), nanos);
            case STRING: return BinaryStringData.fromBytes(in.array(), start + offsets[row], offsets[row + 1] - offsets[row]);
            case BINARY: return Arrays.copyOfRange(in.array(), start + offsets[row], start + offsets[row + 1]);
            default: return null;
        }
    }

    private Object nested(Object[][] within, int[] offsets, int row) {
        if (kind == ROW) {
            GenericRowData fields = new GenericRowData(parts.length);
            for (int i = 0; i < parts.length; i++) {
                fields.setField(i, within[i][row]);
            }
            return fields;
        }
        if (kind == ARRAY) {
            // Flink hands an array of boxed numbers on as it is: it has to be of their class.
            Class element = org.apache.flink.table.types.logical.utils.LogicalTypeUtils.toInternalConversionClass(parts[0].type);
            Object[] elements = (Object[]) java.lang.reflect.Array.newInstance(element, offsets[row + 1] - offsets[row]);
            System.arraycopy(within[0], offsets[row], elements, 0, elements.length);
            return new GenericArrayData(elements);
        }
        Map<Object, Object> entries = new LinkedHashMap<Object, Object>();
        for (int i = offsets[row]; i < offsets[row + 1]; i++) {
            entries.put(within[0][i], within[1][i]);
        }
        return new GenericMapData(entries);
    }

    /** Nothing of `value` is kept: a function may use it again. */
    void append(Object value) {
        if (value == null && !type.isNullable()) {
            throw new ValidationException("it gave NULL where its type is " + type.asSummaryString());
        }
        put(value);
    }

    private void put(Object value) {
        if (kind == ROW) {
            for (int i = 0; i < parts.length; i++) {
                if (value == null) {
                    parts[i].put(null);
                } else {
                    parts[i].append(((RowData.FieldGetter) getters[i]).getFieldOrNull((RowData) value));
                }
            }
        } else if (kind == BOOLEAN) {
            values.putBit(rows, value != null && ((Boolean) value).booleanValue());
        } else if (value == null) {
            ByteBuffer out = values.room(WIDTHS[kind]);
            out.position(out.position() + WIDTHS[kind]);
        } else if (kind == ARRAY) {
            appendAll(0, (ArrayData) value);
        } else if (kind == MAP) {
            ArrayData keys = ((MapData) value).keyArray();
            for (int i = 0; i < keys.size(); i++) {
                if (keys.isNullAt(i)) {
                    throw new ValidationException("it gave a map with NULL as a key, which no map has here");
                }
            }
            appendAll(0, keys);
            appendAll(1, ((MapData) value).valueArray());
        } else {
            putPlain(value, values.room(WIDTHS[kind]));
        }
        endRow(value != null);
    }

    /** Of a list, its elements have been appended to its first {@link #part}; of a row, its fields to its parts. */
    void endRow(boolean isPresent) {
        if (kind >= STRING && kind != ROW) {
            ends.room(4).putInt(kind >= ARRAY ? parts[0].rows : values.size());
        }
        present.putBit(rows, isPresent);
        rows++;
    }

    Column part(int which) {
        return parts[which];
    }

    private void appendAll(int part, ArrayData elements) {
        for (int i = 0; i < elements.size(); i++) {
            parts[part].append(((ArrayData.ElementGetter) getters[part]).getElementOrNull(elements, i));
        }
    }

    private void putPlain(Object value, ByteBuffer out) {
        switch (kind) {
            case BYTE: out.put(((Byte) value).byteValue()); break;
            case SHORT: out.putShort(((Short) value).shortValue()); break;
            case INT: out.putInt(((Integer) value).intValue()); break;
            case LONG: out.putLong(((Long) value).longValue()); break;
            case FLOAT: out.putFloat(((Float) value).floatValue()); break;
            case DOUBLE: out.putDouble(((Double) value).doubleValue()); break;
            case DECIMAL:
                BigInteger digits = ((DecimalData) value).toBigDecimal().setScale(scale, java.math.RoundingMode.HALF_UP).unscaledValue();
                out.putLong(digits.longValue()).putLong(digits.shiftRight(64).longValue());
                break;
            case TIMESTAMP: out.putLong(units((TimestampData) value)); break;
            case STRING: values.put(((StringData) value).toBytes()); break;
            case BINARY: values.put((byte[]) value); break;
            default: break;
        }
    }

    private long units(TimestampData time) {
        if (Math.abs(time.getMillisecond()) >= Long.MAX_VALUE / unitsPerMilli) {
            throw new ValidationException("it gave " + time + ", which " + type.asSummaryString() + " does not hold here: declare a "
                    + "lower precision, as by @DataTypeHint(\"TIMESTAMP(3)\")");
        }
        return time.getMillisecond() * unitsPerMilli + time.getNanoOfMillisecond() / (1000000 / unitsPerMilli);
    }

    void write(Bytes out) {
        out.put(present);
        if (kind >= STRING && kind != ROW) {
            out.room(4).putInt(0);
            out.put(ends);
        }
        out.put(values);
        for (Column part : parts) {
            part.write(out);
        }
    }

    void clear() {
        rows = 0;
        present.clear();
        ends.clear();
        values.clear();
        for (Column part : parts) {
            part.clear();
        }
    }
}
