import java.io.DataInputStream;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.OutputStream;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import org.apache.flink.table.api.ValidationException;

/**
 * Runs functions of Java for Flink SQL.
 *
 * <p>Standard input is a socket to the process that started this one. Frames go both ways: a letter, the length in four bytes, and the content,
 * in which numbers have their least byte first.
 *
 * <ul>
 *   <li>`R`, nothing: answered when the worker is ready
 *   <li>`K`, a {@link Function}: answered with its kind, and whether it is deterministic
 *   <li>`L`, a {@link Call}: answered with the type of its result, what its {@link Accumulators} are, whether it has a `finish` method,
 *       and the types that its arguments must have
 *   <li>`T`, a line each for the subtask, the parallelism, the maximum parallelism, the attempt and the name: a task begins
 *   <li>`C`, a call site, a number of rows and a {@link Column} for each argument: answered with a column
 *   <li>`A` and `V`, a call site and {@link Accumulators}: answered with the changed accumulators, and with their values
 *   <li>`F`, a call site: answered with a column of one array, the rows that a table function emits in `finish`
 *   <li>`X`, nothing: the task has ended, so its instances are closed
 *   <li>`E` answers any of them when something failed, with the error message
 *   <li>`B` replaces `E` when a function has failed on the values of a row
 * </ul>
 *
 * <p>A call site consists of an identifier in eight bytes, the length of a call, and the call.
 *
 * <p>These files are compiled when the process starts, by Janino, which comes with Flink: so a JRE is enough. It knows no lambdas, calls no static
 * methods of interfaces, and does not look at type arguments.
 */
public final class Worker {
    /** The current task's function instances, by call site. */
    private static final Map<Long, Call> INSTANCES = new LinkedHashMap<Long, Call>();

    /** The lines of the last `T` frame. */
    static String[] task;

    /** Whether the current request has opened its function, and calls it on rows. */
    static boolean isEvaluating;

    /** Classes that call a user's. */
    private static final java.util.List<String> OWN = Arrays.asList("Invoker", "Call", "Function", "Accumulators");

    public static void run(DataInputStream in) throws Exception {
        OutputStream out = new FileOutputStream(FileDescriptor.in);
        System.setIn(new java.io.ByteArrayInputStream(new byte[0]));
        endWithParent();
        new Progress(out).start();
        try {
            serve(in, out);
        } catch (java.io.IOException closed) {
            // The other process has gone in the middle of a call: nobody is left to tell.
        }
        try {
            closeAll();
        } catch (Exception error) {
            error.printStackTrace();
        }
        // Functions may have started threads.
        System.exit(0);
    }

    private static void serve(DataInputStream in, OutputStream out) throws java.io.IOException {
        Bytes answer = new Bytes();
        for (int letter = in.read(); letter >= 0; letter = in.read()) {
            byte[] content = new byte[in.readInt()];
            in.readFully(content);
            answer.clear();
            isEvaluating = false;
            try {
                answer(letter, ByteBuffer.wrap(content).order(ByteOrder.LITTLE_ENDIAN), answer);
            } catch (Throwable error) {
                letter = isEvaluating && !isOutage(error) ? 'B' : 'E';
                answer.clear();
                answer.put(failure(error).getBytes(StandardCharsets.UTF_8));
            }
            synchronized (out) {
                out.write(ByteBuffer.allocate(5).put((byte) letter).putInt(answer.size()).array());
                out.write(answer.array(), 0, answer.size());
            }
        }
    }

    private static void answer(int letter, ByteBuffer content, Bytes answer) throws Throwable {
        switch (letter) {
            case 'K': answer.put(new Function(content).described().getBytes(StandardCharsets.UTF_8)); break;
            case 'L': answer.put(new Call(content).described().getBytes(StandardCharsets.UTF_8)); break;
            case 'T': task = new String(content.array(), StandardCharsets.UTF_8).split("\n", 5); break;
            case 'C': evaluate(instance(content), content, answer); break;
            case 'A': instance(content).accumulators.change(content, answer); break;
            case 'V': instance(content).accumulators.evaluate(content, answer); break;
            case 'F': instance(content).finish(answer); break;
            case 'X': closeAll(); break;
            default: break;
        }
    }

    private static void evaluate(Call call, ByteBuffer content, Bytes answer) throws Throwable {
        isEvaluating = true;
        call.evaluate(content, answer);
    }

    /** Whether an error or one of its causes is due to the environment. */
    private static boolean isOutage(Throwable error) {
        for (int depth = 0; error != null && depth < 10; depth++) {
            // Jackson reports malformed text as an IOException.
            boolean isIo = error instanceof java.io.IOException && !error.getClass().getName().contains(".jackson.");
            if (isIo || error instanceof Error || error instanceof java.sql.SQLException || error instanceof ValidationException
                    || error instanceof java.util.concurrent.TimeoutException || error instanceof InterruptedException) {
                return true;
            }
            error = error.getCause();
        }
        return false;
    }

    /** Reads a call site, and returns its open instance. */
    private static Call instance(ByteBuffer content) throws Exception {
        Long site = Long.valueOf(content.getLong());
        int length = content.getInt(), end = content.position() + length;
        Call call = (Call) INSTANCES.get(site);
        if (call == null) {
            call = new Call(content);
            INSTANCES.put(site, call);
        }
        ((java.nio.Buffer) content).position(end);
        return call.opened();
    }

    /** Closes all instances, and then throws the first failure. */
    private static void closeAll() throws Exception {
        Object[] calls = INSTANCES.values().toArray();
        INSTANCES.clear();
        Exception first = null;
        for (Object call : calls) {
            try {
                ((Call) call).closeFunction();
            } catch (Exception error) {
                first = first == null ? error : first;
            }
        }
        if (first != null) {
            throw first;
        }
    }

    /** A function that hangs never sees that the socket is closed. */
    private static void endWithParent() throws Exception {
        ProcessHandle current = (ProcessHandle) ProcessHandle.class.getMethod("current").invoke(null);
        Optional<ProcessHandle> parent = current.parent();
        if (parent.isPresent()) {
            ((ProcessHandle) parent.get()).onExit().thenRun(new Runnable() {
                public void run() {
                    Runtime.getRuntime().halt(1);
                }
            });
        }
    }

    /** Why Flink's rules refuse a function; or what it has thrown, with the stack of the user's code. */
    private static String failure(Throwable error) {
        if (error instanceof ValidationException) {
            StringBuilder reasons = new StringBuilder(String.valueOf(error.getMessage()));
            Throwable cause = error.getCause();
            for (int depth = 0; cause != null && depth < 10; depth++) {
                reasons.append("\n").append(cause instanceof ValidationException ? cause.getMessage() : cause.toString());
                cause = cause.getCause();
            }
            return reasons.toString();
        }
        StringWriter trace = new StringWriter();
        StackTraceElement[] stack = error.getStackTrace();
        int own = 0;
        while (own < stack.length && !OWN.contains(stack[own].getClassName())) {
            own++;
        }
        error.setStackTrace((StackTraceElement[]) Arrays.copyOf(stack, Math.min(own, 50)));
        error.printStackTrace(new PrintWriter(trace));
        return trace.toString().trim();
    }

    /** A number of texts, each with its length. */
    static String[] texts(ByteBuffer in) {
        String[] texts = new String[in.getInt()];
        for (int i = 0; i < texts.length; i++) {
            byte[] bytes = new byte[in.getInt()];
            in.get(bytes);
            texts[i] = new String(bytes, StandardCharsets.UTF_8);
        }
        return texts;
    }
}
