package io.streamkeeper.flink.table;

import io.streamkeeper.flink.ConfigDocument;
import io.streamkeeper.flink.LiveConfig;
import java.io.IOException;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.functions.FunctionContext;
import org.apache.flink.table.functions.ScalarFunction;
import org.apache.flink.table.functions.SpecializedFunction;
import org.apache.flink.table.functions.UserDefinedFunction;

/** A SQL function whose first argument is the name of a configuration document, as a literal. */
public abstract class DocumentFunction extends ScalarFunction implements SpecializedFunction {
    private static final long serialVersionUID = 1;

    /** Null in the catalog's instance. The planner creates another instance for each call. */
    private LiveConfig document;

    abstract DocumentFunction newInstance();

    @Override
    public UserDefinedFunction specialize(SpecializedContext context) {
        String name = context.getCallContext().getArgumentValue(0, String.class).orElseThrow(
                () -> new ValidationException("The name of a configuration document must be a string literal."));
        DocumentFunction call = newInstance();
        call.document = LiveConfig.of(context.getConfiguration(), name);
        return call;
    }

    /** Keeps the planner from evaluating the call once. */
    @Override
    public boolean isDeterministic() {
        return false;
    }

    @Override
    public void open(FunctionContext context) throws IOException, InterruptedException {
        document.open();
    }

    ConfigDocument current() throws IOException {
        return document.current();
    }

    @Override
    public void close() throws InterruptedException {
        document.close();
    }
}
