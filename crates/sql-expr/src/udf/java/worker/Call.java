import java.lang.reflect.InvocationHandler;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.DataTypeFactory;
import org.apache.flink.table.data.GenericArrayData;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.conversion.DataStructureConverter;
import org.apache.flink.table.data.conversion.DataStructureConverters;
import org.apache.flink.table.functions.TableFunction;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.inference.TypeInferenceUtil;
import org.apache.flink.table.types.logical.ArrayType;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.table.types.logical.utils.LogicalTypeChecks;
import org.apache.flink.table.types.utils.TypeConversions;
import org.apache.flink.util.Collector;
import org.codehaus.commons.compiler.CompileException;
import org.codehaus.janino.SimpleCompiler;

/**
 * A function with arguments of certain types. It is told by the {@link Function}, a list of the types, and for each argument a byte, behind
 * which, if it is 1, comes the {@link Column} of a literal.
 *
 * <p>A table function gives an array of rows for each row. An aggregate function takes one: the rows of a group.
 */
final class Call implements Collector {
    final Function function;
    private final boolean isTable, isAggregate, isAsync;
    /** As the function takes them. */
    private final DataType[] arguments;
    private final DataType output;
    final Column[] columns;
    final Column result;
    /** Of an aggregate function. */
    final Accumulators accumulators;

    private final DataStructureConverter[] toJava;
    private DataStructureConverter fromJava;
    /** Whether a table function gives rows, and not the values of their only column. */
    private final boolean givesRows;
    /** Calls `eval` or `accumulate`; `null` until the function is opened. */
    private InvocationHandler invoker;
    private InvocationHandler retractor;
    /** The arguments of one call, followed by the accumulator or the future. */
    private final Object[] values;

    Call(ByteBuffer in) throws Exception {
        function = new Function(in);
        isTable = function.kind.equals("TABLE");
        isAggregate = function.kind.equals("AGGREGATE");
        isAsync = function.kind.equals("ASYNC_SCALAR");
        DataTypeFactory factory = function.types();
        String[] texts = Worker.texts(in);
        List<DataType> given = new ArrayList<DataType>();
        Object[][] literals = new Object[texts.length][];
        for (int i = 0; i < texts.length; i++) {
            LogicalType type = factory.createLogicalType(texts[i]);
            given.add(TypeConversions.fromLogicalToDataType(type));
            if (in.get() == 1) {
                literals[i] = new Column(type).read(in, 1);
            }
        }
        Arguments context = new Arguments(function, factory, given, literals);
        TypeInferenceUtil.Result inferred = TypeInferenceUtil.runTypeInference(function.instance.getTypeInference(factory), context, null);
        arguments = (DataType[]) inferred.getExpectedArgumentTypes().toArray(new DataType[0]);
        output = inferred.getOutputDataType();
        toJava = new DataStructureConverter[arguments.length];
        LogicalType[] sent = new LogicalType[arguments.length];
        for (int i = 0; i < sent.length; i++) {
            sent[i] = sent(((DataType) given.get(i)).getLogicalType(), arguments[i].getLogicalType());
        }
        if (isAggregate) {
            sent = new LogicalType[] {new ArrayType(RowType.of(sent))};
        }
        columns = new Column[sent.length];
        for (int i = 0; i < sent.length; i++) {
            columns[i] = new Column(sent[i]);
        }
        LogicalType type = output.getLogicalType();
        givesRows = new Column(type).isRow();
        if (isTable) {
            type = new ArrayType(false, givesRows ? type.copy(false) : RowType.of(false, new LogicalType[] {type}, new String[] {"EXPR$0"}));
        }
        result = new Column(type);
        values = new Object[arguments.length + 1];
        accumulators = isAggregate ? new Accumulators(this, inferred) : null;
    }

    /** Times are not made finer on their way: in nanoseconds, as a LocalDateTime has them, 64 bits end with the year 2262. */
    private static LogicalType sent(LogicalType given, LogicalType wanted) {
        boolean isTime = given.getTypeRoot() == wanted.getTypeRoot() && given.getTypeRoot().name().startsWith("TIMESTAMP");
        return isTime && LogicalTypeChecks.getPrecision(given) < LogicalTypeChecks.getPrecision(wanted) ? given : wanted;
    }

    String described() throws Exception {
        StringBuilder types = new StringBuilder(result.text()).append("\0").append(isAggregate ? accumulators.described() : "");
        boolean hasFinish = isTable && function.instance.getClass().getMethod("finish").getDeclaringClass() != TableFunction.class;
        types.append("\0").append(hasFinish ? "finish" : "");
        for (Column column : columns) {
            types.append("\0").append(column.text());
        }
        return types.toString();
    }

    /** Only where rows come: to plan a query opens nothing. */
    Call opened() throws Exception {
        Thread.currentThread().setContextClassLoader(function.loader);
        if (invoker != null) {
            return this;
        }
        for (int i = 0; i < arguments.length; i++) {
            toJava[i] = DataStructureConverters.getConverter(arguments[i]);
            toJava[i].open(function.loader);
        }
        fromJava = DataStructureConverters.getConverter(output);
        fromJava.open(function.loader);
        if (isTable) {
            ((TableFunction) function.instance).setCollector(this);
        }
        // As in Flink, `close` also follows an `open` that failed.
        invoker = invoker(isAggregate ? "accumulate" : "eval");
        function.open();
        return this;
    }

    /** The call is compiled, as Flink does it: so the same one of several methods is chosen. */
    private InvocationHandler invoker(String method) throws Exception {
        List<String> terms = new ArrayList<String>();
        if (isAggregate) {
            terms.add("(" + accumulators.type.getConversionClass().getCanonicalName() + ") a[" + arguments.length + "]");
        } else if (isAsync) {
            terms.add("(java.util.concurrent.CompletableFuture) a[" + arguments.length + "]");
        }
        for (int i = 0; i < arguments.length; i++) {
            Class of = arguments[i].getConversionClass();
            Class boxed = java.lang.invoke.MethodType.methodType(of).wrap().returnType();
            terms.add("(" + of.getCanonicalName() + ") (" + boxed.getCanonicalName() + ") a[" + i + "]");
        }
        String call = "((" + function.instance.getClass().getCanonicalName() + ") f)." + method
                + "(" + String.join(", ", (Iterable) terms) + ")";
        SimpleCompiler compiler = new SimpleCompiler();
        compiler.setParentClassLoader(function.loader);
        try {
            compiler.cook("public final class Invoker implements java.lang.reflect.InvocationHandler {"
                    + " public Object invoke(Object f, java.lang.reflect.Method none, Object[] a) throws Throwable { "
                    + (isTable || isAggregate || isAsync ? call + "; return null;" : "return " + call + ";") + " } }");
        } catch (CompileException error) {
            throw new ValidationException("it has no method `" + method + "` for the types that it declares", error);
        }
        return (InvocationHandler) compiler.getClassLoader().loadClass("Invoker").getConstructor().newInstance();
    }

    void evaluate(ByteBuffer in, Bytes out) throws Throwable {
        int rows = in.getInt();
        Object[][] given = new Object[columns.length][];
        for (int i = 0; i < columns.length; i++) {
            given[i] = columns[i].read(in, rows);
        }
        result.clear();
        if (isAsync) {
            new AsyncCalls(this, given, function.asyncOptions).evaluate(rows);
        } else {
            for (int row = 0; row < rows; row++) {
                if (isAggregate) {
                    give(accumulators.valueOf((GenericArrayData) given[0][row]));
                } else if (isTable) {
                    invoke(given, row, null);
                    result.endRow(true);
                } else {
                    give(invoke(given, row, null));
                }
            }
        }
        result.write(out);
    }

    /** Calls `eval` for one row. Only an asynchronous function takes a future. */
    Object invoke(Object[][] given, int row, Object future) throws Throwable {
        Progress.count();
        for (int i = 0; i < arguments.length; i++) {
            values[i] = toJava[i].toExternalOrNull(given[i][row]);
        }
        values[arguments.length] = future;
        return invoker.invoke(function.instance, null, values);
    }

    /** Appends a value to the result. */
    void give(Object value) {
        Progress.count();
        result.append(fromJava.toInternalOrNull(value));
    }

    /** Adds a row of arguments to an accumulator, or takes it back. */
    void accumulate(Object accumulator, GenericRowData row, boolean retracts) throws Throwable {
        Progress.count();
        for (int i = 0; i < arguments.length; i++) {
            values[i] = toJava[i].toExternalOrNull(row.getField(i));
        }
        values[arguments.length] = accumulator;
        if (retracts && retractor == null) {
            retractor = invoker("retract");
        }
        (retracts ? retractor : invoker).invoke(function.instance, null, values);
    }

    /** Takes a row of a table function. */
    public void collect(Object given) {
        Object value = fromJava.toInternalOrNull(given);
        Column rows = result.part(0);
        if (!givesRows) {
            rows.part(0).append(value);
            rows.endRow(true);
        } else if (value != null) {
            rows.append(value);
        }
    }

    /** Calls a table function's `finish`, and writes the rows that it emits as one array. */
    void finish(Bytes out) throws Exception {
        result.clear();
        ((TableFunction) function.instance).finish();
        result.endRow(true);
        result.write(out);
    }

    /** Closes the collector, which holds no resources. */
    public void close() {}

    void closeFunction() throws Exception {
        if (invoker != null) {
            Thread.currentThread().setContextClassLoader(function.loader);
            function.instance.close();
        }
    }
}
