import java.lang.reflect.Method;
import java.nio.ByteBuffer;
import java.util.Map;
import java.util.Optional;
import org.apache.flink.api.common.typeutils.TypeSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.apache.flink.table.data.GenericArrayData;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.conversion.DataStructureConverter;
import org.apache.flink.table.data.conversion.DataStructureConverters;
import org.apache.flink.table.functions.AggregateFunction;
import org.apache.flink.table.runtime.typeutils.InternalSerializers;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.VarBinaryType;
import org.apache.flink.table.types.logical.utils.LogicalTypeChecks;

/**
 * The accumulators of an aggregate function. A worker keeps none: they come as a number and a {@link Column} of bytes, in which NULL is a new
 * one, and go back so. The bytes are those of Flink's serializer for their type.
 */
final class Accumulators {
    private final Call call;
    private final AggregateFunction function;
    final DataType type;
    private final Column column;
    private DataStructureConverter converter;
    private TypeSerializer serializer;

    Accumulators(Call call, Object inferred) throws Exception {
        this.call = call;
        function = (AggregateFunction) call.function.instance;
        type = typeOf(inferred);
        column = new Column(new VarBinaryType(VarBinaryType.MAX_LENGTH));
    }

    private static DataType typeOf(Object inferred) throws Exception {
        try {
            return (DataType) ((Optional) ask(inferred, "getAccumulatorDataType")).get();
        } catch (NoSuchMethodException sinceFlink2) {
            return (DataType) ask(((Map) ask(inferred, "getStateInfos")).values().iterator().next(), "getDataType");
        }
    }

    private static Object ask(Object whom, String getter) throws Exception {
        return whom.getClass().getMethod(getter).invoke(whom);
    }

    /** `-` if rows can be taken back, or else `+`; and the type. */
    String described() {
        boolean retracts = false;
        for (Method method : function.getClass().getMethods()) {
            retracts = retracts || method.getName().equals("retract");
        }
        return (retracts ? "-" : "+") + layout(type.getLogicalType());
    }

    /** Without the names of classes, which versions of Flink write differently. */
    private static String layout(LogicalType type) {
        if (type.getChildren().isEmpty()) {
            return type.asSummaryString();
        }
        boolean hasNames = LogicalTypeChecks.isCompositeType(type);
        StringBuilder text = new StringBuilder(hasNames ? "ROW" : type.getTypeRoot().name()).append("<");
        for (int i = 0; i < type.getChildren().size(); i++) {
            text.append(hasNames ? LogicalTypeChecks.getFieldNames(type).get(i) + " " : "");
            text.append(layout((LogicalType) type.getChildren().get(i))).append(",");
        }
        return text.append(">").toString();
    }

    /** Of all rows of a group; `null`: it has none. */
    Object valueOf(GenericArrayData group) throws Throwable {
        Object accumulator = function.createAccumulator();
        for (int row = 0; group != null && row < group.size(); row++) {
            call.accumulate(accumulator, (GenericRowData) group.getRow(row, 0), false);
        }
        return function.getValue(accumulator);
    }

    /** Answers with the value of each. */
    void evaluate(ByteBuffer in, Bytes out) throws Exception {
        call.result.clear();
        for (Object accumulator : read(in)) {
            call.give(function.getValue(accumulator));
        }
        call.result.write(out);
    }

    /**
     * Behind the accumulators come a byte that says whether values are wanted, a number of rows, a column of their arguments, and for each row
     * which accumulator it is for, and a byte: 1 adds it, -1 takes it back. Answers with the accumulators, and the value after each row.
     */
    void change(ByteBuffer in, Bytes out) throws Throwable {
        Object[] accumulators = read(in);
        boolean givesValues = in.get() == 1;
        Object[] rows = call.columns[0].part(0).read(in, in.getInt());
        call.result.clear();
        for (Object row : rows) {
            Object accumulator = accumulators[in.getInt()];
            int step = in.get();
            if (step != 0) {
                call.accumulate(accumulator, (GenericRowData) row, step < 0);
            }
            if (givesValues) {
                call.give(function.getValue(accumulator));
            }
        }
        column.clear();
        DataOutputSerializer bytes = new DataOutputSerializer(64);
        for (Object accumulator : accumulators) {
            bytes.clear();
            serializer.serialize(converter.toInternal(accumulator), bytes);
            column.append(bytes.getCopyOfBuffer());
        }
        column.write(out);
        call.result.write(out);
    }

    private Object[] read(ByteBuffer in) throws Exception {
        if (serializer == null) {
            converter = DataStructureConverters.getConverter(type);
            converter.open(call.function.loader);
            serializer = InternalSerializers.create(type.getLogicalType());
        }
        Object[] accumulators = column.read(in, in.getInt());
        for (int i = 0; i < accumulators.length; i++) {
            byte[] bytes = (byte[]) accumulators[i];
            accumulators[i] = bytes == null ? function.createAccumulator() : converter.toExternal(serializer.deserialize(new DataInputDeserializer(bytes)));
        }
        // State that cannot be read is no bad row.
        Worker.isEvaluating = true;
        return accumulators;
    }
}
