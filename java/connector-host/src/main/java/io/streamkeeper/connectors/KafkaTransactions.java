package io.streamkeeper.connectors;

import java.io.IOException;
import java.lang.reflect.Field;
import java.util.Collection;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/**
 * Asks Kafka how a transaction of Flink's Kafka connector has ended. When a restore repeats a successful commit, the
 * connector can be fenced, exactly as after a timeout. Kafka 4 can also report an invalid state, as after an abort.
 *
 * <p>It uses reflection, because the connector's JAR has its own, relocated Kafka client.
 */
final class KafkaTransactions {
    private static final List<String> AMBIGUOUS_ERRORS = List.of("ProducerFencedException", "InvalidTxnStateException");
    private static final List<String> COMMITTED_STATES = List.of("PREPARE_COMMIT", "COMPLETE_COMMIT");
    /** The states of the transaction that follows a committed one. */
    private static final List<String> NEXT_STATES = List.of("EMPTY", "ONGOING");

    private KafkaTransactions() {}

    /** Whether a commit has failed because its transaction had been committed before. */
    static boolean wasCommitted(Object committer, Object committable, Throwable failure) throws InterruptedException,
            IOException {
        if (!AMBIGUOUS_ERRORS.contains(failure.getClass().getSimpleName())) {
            return false;
        }

        try {
            String id = (String) call(committable, "getTransactionalId");
            Object transaction = describe(committer, id, failure.getClass());
            // A timeout raises the epoch by one and leaves an abort, which only a further epoch replaces. A commit,
            // or the client after it, may also raise the epoch by one.
            int laterEpochs = (Integer) call(transaction, "producerEpoch") - (Short) call(committable, "getEpoch");
            if (call(transaction, "producerId").equals(call(committable, "getProducerId")) && laterEpochs <= 1) {
                String state = ((Enum<?>) call(transaction, "state")).name();
                return COMMITTED_STATES.contains(state) || laterEpochs == 1 && NEXT_STATES.contains(state);
            }
            // The connector reuses an id only after its commit.
            return (Boolean) field(committer, "reusesTransactionalIds");
        } catch (ExecutionException error) {
            if (isRetriable(error.getCause())) {
                throw new IOException("cannot ask Kafka for the outcome of " + committable, error.getCause());
            }
            failure.addSuppressed(error.getCause());
            return false;
        } catch (ReflectiveOperationException error) {
            failure.addSuppressed(error);
            return false;
        }
    }

    private static Object describe(Object committer, String id, Class<?> errorType)
            throws ReflectiveOperationException, ExecutionException, InterruptedException {
        String adminName = errorType.getPackageName().replace("common.errors", "clients.admin.Admin");
        Class<?> adminType = Class.forName(adminName, true, errorType.getClassLoader());
        Object config = field(committer, "kafkaProducerConfig");
        Object admin = adminType.getMethod("create", Properties.class).invoke(null, config);
        try {
            Object result = adminType.getMethod("describeTransactions", Collection.class).invoke(admin, List.of(id));
            return ((Future<?>) result.getClass().getMethod("description", String.class).invoke(result, id)).get();
        } finally {
            adminType.getMethod("close").invoke(admin);
        }
    }

    private static boolean isRetriable(Throwable error) {
        for (Class<?> type = error.getClass(); type != null; type = type.getSuperclass()) {
            if (type.getSimpleName().equals("RetriableException")) {
                return true;
            }
        }
        return false;
    }

    private static Object call(Object target, String method) throws ReflectiveOperationException {
        return target.getClass().getMethod(method).invoke(target);
    }

    private static Object field(Object target, String name) throws ReflectiveOperationException {
        Field field = target.getClass().getDeclaredField(name);
        field.setAccessible(true);
        return field.get(target);
    }
}
