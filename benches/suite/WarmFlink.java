import com.sun.management.GarbageCollectionNotificationInfo;
import com.sun.management.OperatingSystemMXBean;
import java.io.BufferedOutputStream;
import java.io.BufferedReader;
import java.io.FileOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.management.ManagementFactory;
import java.lang.management.MemoryUsage;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Locale;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicLong;
import javax.management.Notification;
import javax.management.NotificationEmitter;
import javax.management.openmbean.CompositeData;
import org.apache.flink.runtime.util.EnvironmentInformation;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.table.api.TableResult;
import org.apache.flink.util.ExceptionUtils;

/**
 * Runs SQL scripts on Flink's local cluster, one after another in one JVM.
 *
 * <p>It first prints its versions. Each line of stdin then has a script's path, a path for the output of print sinks
 * and a time limit in seconds, separated by tabs. The response is the script's resource usage as JSON, or "error: "
 * and a message.
 */
public class WarmFlink {
    private static final OperatingSystemMXBean SYSTEM =
            (OperatingSystemMXBean) ManagementFactory.getOperatingSystemMXBean();
    private static final AtomicLong PEAK_BYTES_AFTER_GC = new AtomicLong();
    private static final double MIB = 1 << 20;

    public static void main(String[] args) throws Exception {
        for (var collector : ManagementFactory.getGarbageCollectorMXBeans()) {
            ((NotificationEmitter) collector).addNotificationListener(WarmFlink::onCollection, null, null);
        }
        PrintStream responses = System.out;
        // Log4j writes errors, such as that of a rejected REST request, to the System.out that it finds at its start.
        System.setOut(System.err);
        responses.printf("Flink %s on Java %d%n", EnvironmentInformation.getVersion(), Runtime.version().feature());
        var requests = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String request; (request = requests.readLine()) != null; ) {
            String[] fields = request.split("\t");
            String response;
            try (var output = new PrintStream(new BufferedOutputStream(new FileOutputStream(fields[1])))) {
                System.setOut(output);
                response = measure(Files.readString(Path.of(fields[0])), Long.parseLong(fields[2]));
            } catch (Exception failure) {
                response = "error: " + rootMessage(failure);
            }
            responses.println(response);
        }
        System.exit(0);
    }

    private static String measure(String script, long limitSeconds) throws Exception {
        settle();
        var pools = ManagementFactory.getMemoryPoolMXBeans();
        pools.forEach(pool -> pool.resetPeakUsage());
        PEAK_BYTES_AFTER_GC.set(pools.stream().mapToLong(pool -> pool.getUsage().getUsed()).sum());
        long before = SYSTEM.getProcessCpuTime();
        TableResult job = submit(script);
        boolean timedOut = false;
        try {
            job.await(limitSeconds, TimeUnit.SECONDS);
        } catch (TimeoutException unfinished) {
            timedOut = true;
        }
        double cpuSeconds = (SYSTEM.getProcessCpuTime() - before) / 1e9;
        long peakBytes = pools.stream().mapToLong(pool -> pool.getPeakUsage().getUsed()).sum();
        if (timedOut) {
            job.getJobClient().orElseThrow().cancel().get();
        }
        return String.format(
                Locale.ROOT, "{\"cpu_s\": %.3f, \"peak_mib\": %.0f, \"live_mib\": %.0f, \"timed_out\": %b}",
                cpuSeconds, peakBytes / MIB, PEAK_BYTES_AFTER_GC.get() / MIB, timedOut);
    }

    /** Returns the result of the last statement, which starts the job. */
    private static TableResult submit(String script) {
        TableEnvironment environment = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
        TableResult result = null;
        for (String statement : script.strip().split(";\\s*(\\n|$)")) {
            if (statement.startsWith("SET")) {
                String[] quoted = statement.split("'");
                environment.getConfig().set(quoted[1], quoted[3]);
            } else {
                result = environment.executeSql(statement);
            }
        }
        return result;
    }

    /** Waits for the previous job's shutdown and compilations, and collects its garbage, so that no job pays for them. */
    private static void settle() throws InterruptedException {
        for (int attempt = 0; attempt < 600; attempt++) {
            long before = SYSTEM.getProcessCpuTime();
            Thread.sleep(100);
            if (SYSTEM.getProcessCpuTime() - before <= TimeUnit.MILLISECONDS.toNanos(10)) {
                System.gc();
                return;
            }
        }
        throw new IllegalStateException("the previous job is still running after a minute");
    }

    private static void onCollection(Notification notification, Object unused) {
        var info = GarbageCollectionNotificationInfo.from((CompositeData) notification.getUserData());
        // The notifications of settle() arrive late, and describe the previous job.
        if (!info.getGcCause().equals("System.gc()")) {
            long used = info.getGcInfo().getMemoryUsageAfterGc().values().stream().mapToLong(MemoryUsage::getUsed).sum();
            PEAK_BYTES_AFTER_GC.accumulateAndGet(used, Math::max);
        }
    }

    private static String rootMessage(Throwable failure) {
        System.err.println(ExceptionUtils.stringifyException(failure));
        while (failure.getCause() != null) {
            failure = failure.getCause();
        }
        return String.valueOf(failure.getMessage()).strip().lines().findFirst().orElse(failure.toString());
    }
}
