package io.streamkeeper.flink.launch;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.lang.reflect.InvocationTargetException;
import java.util.Arrays;

/**
 * The main class of the JVMs of {@code streamkeeper run --engine flink}. Their standard input is a pipe from the
 * supervisor, which closes however the supervisor ends. The JVM then kills its child processes, and halts.
 */
public final class Supervised {
    private static final int EXIT_ORPHANED = 70;

    private Supervised() {}

    /** The first argument is the class to run, and the others are its arguments. */
    public static void main(String[] args) throws Throwable {
        InputStream pipe = System.in;
        System.setIn(InputStream.nullInputStream());
        Thread watcher = new Thread(() -> haltWhenClosed(pipe), "supervisor-watcher");
        watcher.setDaemon(true);
        watcher.start();

        Object arguments = Arrays.copyOfRange(args, 1, args.length);
        try {
            Class.forName(args[0]).getMethod("main", String[].class).invoke(null, arguments);
        } catch (InvocationTargetException e) {
            throw e.getCause();
        }
    }

    private static void haltWhenClosed(InputStream pipe) {
        try {
            pipe.transferTo(OutputStream.nullOutputStream());
        } catch (IOException e) {
            System.err.println("Cannot read the pipe from the supervisor: " + e);
        } finally {
            ProcessHandle.current().descendants().forEach(ProcessHandle::destroyForcibly);
            Runtime.getRuntime().halt(EXIT_ORPHANED);
        }
    }
}
