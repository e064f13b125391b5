import java.util.List;
import java.util.Optional;
import org.apache.flink.table.catalog.DataTypeFactory;
import org.apache.flink.table.data.conversion.DataStructureConverter;
import org.apache.flink.table.data.conversion.DataStructureConverters;
import org.apache.flink.table.functions.FunctionDefinition;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.inference.CallContext;

/** What Flink's inference of types may ask of a call. */
final class Arguments implements CallContext {
    private final Function function;
    private final DataTypeFactory factory;
    private final List<DataType> types;
    /** Of each argument: its one value if it is a literal, or else `null`. */
    private final Object[][] literals;

    Arguments(Function function, DataTypeFactory factory, List<DataType> types, Object[][] literals) {
        this.function = function;
        this.factory = factory;
        this.types = types;
        this.literals = literals;
    }

    public DataTypeFactory getDataTypeFactory() {
        return factory;
    }

    public FunctionDefinition getFunctionDefinition() {
        return function.instance;
    }

    public boolean isArgumentLiteral(int at) {
        return at < literals.length && literals[at] != null;
    }

    public boolean isArgumentNull(int at) {
        return isArgumentLiteral(at) && literals[at][0] == null;
    }

    public Optional getArgumentValue(int at, Class wanted) {
        if (!isArgumentLiteral(at) || isArgumentNull(at)) {
            return Optional.empty();
        }
        DataType type = (DataType) types.get(at);
        if (type.getLogicalType().supportsOutputConversion(wanted)) {
            type = (DataType) type.bridgedTo(wanted);
        }
        DataStructureConverter converter = DataStructureConverters.getConverter(type);
        converter.open(function.loader);
        Object value = converter.toExternal(literals[at][0]);
        if (value instanceof Number && !wanted.isInstance(value)) {
            value = number(new java.math.BigDecimal(value.toString()), wanted);
        }
        return Optional.ofNullable(wanted.isInstance(value) ? value : null);
    }

    /** A literal number can be had as any class of numbers. */
    private static Object number(java.math.BigDecimal value, Class wanted) {
        switch (wanted.getSimpleName()) {
            case "Byte": return Byte.valueOf(value.byteValue());
            case "Short": return Short.valueOf(value.shortValue());
            case "Integer": return Integer.valueOf(value.intValue());
            case "Long": return Long.valueOf(value.longValue());
            case "Float": return Float.valueOf(value.floatValue());
            case "Double": return Double.valueOf(value.doubleValue());
            default: return value;
        }
    }

    public String getName() {
        return function.name;
    }

    public List getArgumentDataTypes() {
        return types;
    }

    public Optional getOutputDataType() {
        return Optional.empty();
    }

    public boolean isGroupedAggregation() {
        return function.kind.equals("AGGREGATE");
    }
}
