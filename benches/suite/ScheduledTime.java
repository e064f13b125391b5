import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.locks.LockSupport;
import org.apache.flink.table.functions.ScalarFunction;

/** Paces a source evenly, which Flink's datagen does not: waits for a row's scheduled time, and returns that time. */
public class ScheduledTime extends ScalarFunction {
    private long dueMillis;

    public Instant eval(Integer intervalMillis) {
        dueMillis = dueMillis == 0 ? System.currentTimeMillis() : dueMillis + intervalMillis;
        Instant due = Instant.ofEpochMilli(dueMillis);
        for (Instant now = Instant.now(); now.isBefore(due); now = Instant.now()) {
            LockSupport.parkNanos(Duration.between(now, due).toNanos());
        }
        return due;
    }

    @Override
    public boolean isDeterministic() {
        return false;
    }
}
