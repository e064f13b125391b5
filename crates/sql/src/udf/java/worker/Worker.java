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
import java.util.HashMap;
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
 *   <li>`L`, a {@link Call}: answered with the type of its result, what its {@link Accumulators} are, and the types that its arguments
 *       have to have
 *   <li>`C`, the length of a call, the call, a number of rows and a {@link Column} for each argument: answered with a column
 *   <li>`A` and `V`, the length of a call, the call, and {@link Accumulators}: answered with what becomes of them, and with their values
 *   <li>`E` answers any of them when something failed, with a text for people
 * </ul>
 *
 * <p>These files are compiled when the process starts, by Janino, which comes with Flink: so a JRE is enough. It knows no lambdas, calls no static
 * methods of interfaces, and does not look at type arguments.
 */
public final class Worker {
    /** Of a session that has more, those that are still needed are made again. */
    private static final int MAX_CALLS = 1000;

    private static final Map<ByteBuffer, Call> CALLS = new HashMap<ByteBuffer, Call>();

    /** Classes that call a user's. */
    private static final java.util.List<String> OWN = Arrays.asList("Invoker", "Call", "Function", "Accumulators");

    public static void run(DataInputStream in) throws Exception {
        OutputStream out = new FileOutputStream(FileDescriptor.in);
        System.setIn(new java.io.ByteArrayInputStream(new byte[0]));
        endWithParent();
        try {
            serve(in, out);
        } catch (java.io.IOException closed) {
            // The other process has gone in the middle of a call: nobody is left to tell.
        }
        closeAll();
        // Functions may have started threads.
        System.exit(0);
    }

    private static void serve(DataInputStream in, OutputStream out) throws java.io.IOException {
        Bytes answer = new Bytes();
        for (int letter = in.read(); letter >= 0; letter = in.read()) {
            byte[] content = new byte[in.readInt()];
            in.readFully(content);
            answer.clear();
            try {
                answer(letter, ByteBuffer.wrap(content).order(ByteOrder.LITTLE_ENDIAN), answer);
            } catch (Throwable error) {
                letter = 'E';
                answer.clear();
                answer.put(failure(error).getBytes(StandardCharsets.UTF_8));
            }
            out.write(ByteBuffer.allocate(5).put((byte) letter).putInt(answer.size()).array());
            out.write(answer.array(), 0, answer.size());
        }
    }

    private static void answer(int letter, ByteBuffer content, Bytes answer) throws Throwable {
        switch (letter) {
            case 'K': answer.put(new Function(content).described().getBytes(StandardCharsets.UTF_8)); break;
            case 'L': answer.put(call(content, content.remaining()).described().getBytes(StandardCharsets.UTF_8)); break;
            case 'C': call(content, content.getInt()).opened().evaluate(content, answer); break;
            case 'A': call(content, content.getInt()).opened().accumulators.change(content, answer); break;
            case 'V': call(content, content.getInt()).opened().accumulators.evaluate(content, answer); break;
            default: break;
        }
    }

    private static Call call(ByteBuffer content, int length) throws Exception {
        byte[] bytes = new byte[length];
        content.get(bytes);
        Call call = (Call) CALLS.get(ByteBuffer.wrap(bytes));
        if (call == null) {
            if (CALLS.size() >= MAX_CALLS) {
                closeAll();
            }
            call = new Call(ByteBuffer.wrap(bytes).order(ByteOrder.LITTLE_ENDIAN));
            CALLS.put(ByteBuffer.wrap(bytes), call);
        }
        return call;
    }

    private static void closeAll() {
        for (Object call : CALLS.values()) {
            try {
                ((Call) call).close();
            } catch (Exception error) {
                error.printStackTrace();
            }
        }
        CALLS.clear();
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
