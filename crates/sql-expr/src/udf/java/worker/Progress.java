import java.io.IOException;
import java.io.OutputStream;
import java.util.concurrent.atomic.AtomicLong;

/** Sends a heartbeat whenever the worker has begun further calls, so that the timeout applies to a call and not to a batch. */
final class Progress extends Thread {
    private static final long INTERVAL_MILLIS = 250;
    private static final AtomicLong CALLS = new AtomicLong();

    private final OutputStream out;

    /** Responses must be written while holding the monitor of `out`. */
    Progress(OutputStream out) {
        super("progress");
        this.out = out;
        setDaemon(true);
    }

    /** Only the worker's thread counts, so it needs no atomic addition. */
    static void count() {
        CALLS.lazySet(CALLS.get() + 1L);
    }

    public void run() {
        long reported = 0;
        try {
            while (true) {
                Thread.sleep(INTERVAL_MILLIS);
                long calls = CALLS.get();
                if (calls != reported) {
                    reported = calls;
                    synchronized (out) {
                        out.write((int) '.');
                    }
                }
            }
        } catch (IOException closed) {
            // The worker is exiting.
        } catch (InterruptedException interrupted) {
            interrupt();
        }
    }
}
