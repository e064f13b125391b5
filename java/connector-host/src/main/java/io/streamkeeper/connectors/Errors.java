package io.streamkeeper.connectors;

import java.io.IOException;
import java.nio.charset.CharacterCodingException;
import java.sql.SQLException;
import java.time.DateTimeException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.table.api.ValidationException;

/** Turns exceptions into the messages that users see. */
final class Errors {
    private static final int MAX_CAUSES = 10;
    private static final int MAX_FRAMES = 8;
    /** Flink's factories wrap each error in one that lists all options of the table or catalog. */
    private static final String OPTION_LISTING = " options are:";
    /** Flink's message for a missing connector, format or catalog. */
    private static final Pattern MISSING_FACTORY = Pattern.compile("Could not find any (format )?factory for");
    /** The exceptions of the parsers of JSON, CSV, Avro and Protobuf, whose packages are often shaded. */
    private static final Pattern PARSE_EXCEPTION = Pattern.compile(
            "(JsonParse|JsonEOF|JsonMapping|MismatchedInput|InputCoercion|Csv\\w+|AvroRuntime|InvalidProtocolBuffer)"
                    + "Exception");
    /** The SQLSTATE classes of data exceptions and constraint violations. */
    private static final Pattern DATA_STATE = Pattern.compile("2[23]...");
    /** The exceptions with which Kafka rejects a record, and others an argument. Subclasses can mean an outage. */
    private static final Pattern REJECTION = Pattern.compile(
            "(RecordTooLarge|InvalidRecord|InvalidTimestamp|IllegalArgument)Exception");

    private Errors() {}

    /** The error for a connector that uses a part of Flink which does not exist here. */
    static ValidationException needsRuntime(String what) {
        return new ValidationException("the connector needs more of Flink's runtime than Streamkeeper provides: "
                + what + ". Run this job on Flink");
    }

    private static List<Throwable> causes(Throwable error) {
        List<Throwable> causes = new ArrayList<>();
        for (Throwable cause = error; cause != null && causes.size() < MAX_CAUSES; cause = cause.getCause()) {
            causes.add(cause);
        }
        return causes;
    }

    /** Whether a value has caused an error. An unknown exception may be an outage, which must not drop rows. */
    static boolean isDataError(Throwable error) {
        return causes(error).stream().anyMatch(Errors::isDataException);
    }

    private static boolean isDataException(Throwable cause) {
        if (cause instanceof SQLException) {
            return DATA_STATE.matcher(String.valueOf(((SQLException) cause).getSQLState())).matches();
        }
        return cause instanceof NumberFormatException || cause instanceof ArithmeticException
                || cause instanceof DateTimeException || cause instanceof CharacterCodingException
                || PARSE_EXCEPTION.matcher(cause.getClass().getSimpleName()).matches();
    }

    /** Like {@link #isDataError}, for the error of a sink. */
    static boolean isRejection(Throwable error) {
        List<Throwable> causes = causes(error);
        String rootCause = causes.get(causes.size() - 1).getClass().getSimpleName();
        return isDataError(error) || isEncodingError(error) || REJECTION.matcher(rootCause).matches();
    }

    /** Whether a sink's format has failed on a row. An I/O error may be that of a schema registry. */
    static boolean isEncodingError(Throwable error) {
        List<Throwable> inFormat = causes(error).stream()
                .dropWhile(cause -> Arrays.stream(cause.getStackTrace()).noneMatch(Errors::isInFormat))
                .collect(Collectors.toList());
        return !inFormat.isEmpty()
                && inFormat.stream().noneMatch(cause -> cause instanceof IOException || cause instanceof Error);
    }

    private static boolean isInFormat(StackTraceElement frame) {
        try {
            return frame.getMethodName().equals("serialize") && SerializationSchema.class.isAssignableFrom(
                    Class.forName(frame.getClassName(), false, TableDefinition.classLoader()));
        } catch (ClassNotFoundException generated) {
            return false;
        }
    }

    /** The messages of an error and its causes. */
    static String summary(Throwable error) {
        List<String> parts = new ArrayList<>();
        for (Throwable cause : causes(error)) {
            String message = Objects.toString(cause.getMessage(), "");
            boolean isWrapper = cause.getCause() != null
                    && (message.isEmpty() || message.contains(OPTION_LISTING) || message.equals("" + cause.getCause()));
            if (!isWrapper) {
                parts.add((cause instanceof ValidationException ? message : cause.toString()).replace("\n\n", "\n"));
            }
            if (MISSING_FACTORY.matcher(message).lookingAt()) {
                parts.add("add the JAR that provides it with ADD JAR");
            }
            if (cause instanceof LinkageError) {
                parts.add("a JAR is missing, or was built for another version of Flink");
                break;
            }
        }
        return String.join("; ", parts);
    }

    /** The summary, and where the root cause was thrown. */
    static String withStackTrace(Throwable error) {
        List<Throwable> causes = causes(error);
        return summary(error) + Arrays.stream(causes.get(causes.size() - 1).getStackTrace())
                .limit(MAX_FRAMES).map(frame -> "\n\tat " + frame).collect(Collectors.joining());
    }
}
