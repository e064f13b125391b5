import java.io.File;
import org.apache.flink.table.functions.FunctionContext;
import org.apache.flink.table.functions.ScalarFunction;

/** Flink's version of the slow UDF in tests/harness/jobs/slow_jobs.py. */
public class SlowFunction extends ScalarFunction {
    private transient File fast;
    private transient File called;
    private transient long millis;

    @Override
    public void open(FunctionContext context) {
        String directory = context.getJobParameter("directory", null);
        fast = new File(directory, "fast");
        called = new File(directory, "called");
        millis = Long.parseLong(context.getJobParameter("millis", null));
    }

    public Long eval(Long n) throws Exception {
        if (!fast.exists()) {
            called.createNewFile();
            Thread.sleep(millis);
        }
        return n;
    }
}
