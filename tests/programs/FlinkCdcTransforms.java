import java.lang.reflect.Field;
import java.lang.reflect.Proxy;
import java.math.BigDecimal;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.LocalDateTime;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Collectors;
import org.apache.flink.cdc.common.data.DecimalData;
import org.apache.flink.cdc.common.data.TimestampData;
import org.apache.flink.cdc.common.data.binary.BinaryStringData;
import org.apache.flink.cdc.common.event.CreateTableEvent;
import org.apache.flink.cdc.common.event.DataChangeEvent;
import org.apache.flink.cdc.common.event.Event;
import org.apache.flink.cdc.common.event.TableId;
import org.apache.flink.cdc.common.schema.Schema;
import org.apache.flink.cdc.common.types.DataType;
import org.apache.flink.cdc.common.types.DataTypes;
import org.apache.flink.cdc.common.utils.SchemaUtils;
import org.apache.flink.cdc.runtime.operators.transform.PostTransformOperator;
import org.apache.flink.cdc.runtime.typeutils.BinaryRecordDataGenerator;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.apache.flink.streaming.api.operators.Output;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;

/**
 * Passes the rows of a table through Flink CDC's transform operator, and prints the results.
 *
 * <p>The input file has tab-separated lines: COLUMN name type, ROW values, RULE pattern projection filter, and
 * CASE name, which runs the rules before it.
 */
public class FlinkCdcTransforms {
    static final TableId TABLE = TableId.tableId("app", "item");

    static DataType type(String name) {
        return switch (name) {
            case "int" -> DataTypes.INT();
            case "bigint" -> DataTypes.BIGINT();
            case "boolean" -> DataTypes.BOOLEAN();
            case "double precision" -> DataTypes.DOUBLE();
            case "numeric(8, 2)" -> DataTypes.DECIMAL(8, 2);
            case "timestamp" -> DataTypes.TIMESTAMP(6);
            case "text" -> DataTypes.STRING();
            default -> throw new IllegalArgumentException(name);
        };
    }

    static Object value(DataType type, String text) {
        if (text.equals("\\N")) {
            return null;
        }
        return switch (type.getTypeRoot()) {
            case INTEGER -> (Object) Integer.valueOf(text);
            case BIGINT -> (Object) Long.valueOf(text);
            case BOOLEAN -> Boolean.valueOf(text);
            case DOUBLE -> (Object) Double.valueOf(text);
            case DECIMAL -> DecimalData.fromBigDecimal(new BigDecimal(text), 8, 2);
            case TIMESTAMP_WITHOUT_TIME_ZONE -> TimestampData.fromLocalDateTime(LocalDateTime.parse(text));
            default -> BinaryStringData.fromString(text);
        };
    }

    static String rootCause(Throwable error) {
        return error.getCause() == null ? error.getClass().getSimpleName() : rootCause(error.getCause());
    }

    static void run(Schema schema, List<String[]> rows, List<String[]> rules) throws Exception {
        var builder = PostTransformOperator.newBuilder().addTimezone("UTC");
        rules.forEach(rule -> builder.addTransform(rule[1], rule[2], rule[3].isEmpty() ? null : rule[3]));
        PostTransformOperator operator = builder.build();

        List<Event> events = new ArrayList<>();
        Field output = AbstractStreamOperator.class.getDeclaredField("output");
        output.setAccessible(true);
        output.set(operator, Proxy.newProxyInstance(Output.class.getClassLoader(), new Class<?>[] {Output.class},
                (proxy, method, arguments) -> events.add((Event) ((StreamRecord<?>) arguments[0]).getValue())));
        operator.open();
        operator.processElement(new StreamRecord<>(new CreateTableEvent(TABLE, schema)));
        Schema result = ((CreateTableEvent) events.remove(0)).getSchema();

        var generator = new BinaryRecordDataGenerator(schema.getColumnDataTypes().toArray(new DataType[0]));
        for (String[] row : rows) {
            Object[] values = new Object[schema.getColumnCount()];
            for (int i = 0; i < values.length; i++) {
                values[i] = value(schema.getColumnDataTypes().get(i), row[i + 1]);
            }
            try {
                operator.processElement(new StreamRecord<>(DataChangeEvent.insertEvent(TABLE, generator.generate(values))));
            } catch (Exception error) {
                System.out.println(String.join("\t", "FAILED", row[1], rootCause(error)));
            }
        }

        for (Event event : events) {
            String values = SchemaUtils.createFieldGetters(result).stream()
                    .map(getter -> getter.getFieldOrNull(((DataChangeEvent) event).after()))
                    .map(value -> value == null ? "\\N" : value.toString()).collect(Collectors.joining("\t"));
            System.out.println("ROW\t" + values);
        }
    }

    public static void main(String[] arguments) throws Exception {
        Schema.Builder schema = Schema.newBuilder();
        List<String[]> rows = new ArrayList<>();
        List<String[]> rules = new ArrayList<>();
        for (String line : Files.readAllLines(Path.of(arguments[0]))) {
            String[] fields = line.split("\t", -1);
            switch (fields[0]) {
                case "COLUMN" -> schema.physicalColumn(fields[1], type(fields[2]));
                case "ROW" -> rows.add(fields);
                case "RULE" -> rules.add(fields);
                default -> {
                    System.out.println(line);
                    try {
                        run(schema.build(), rows, rules);
                    } catch (Exception error) {
                        System.out.println("REJECTED\t" + rootCause(error));
                    }
                    rules.clear();
                }
            }
        }
    }
}
