package io.streamkeeper.flink;

import java.io.IOException;
import java.io.Serializable;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.ConfigOptions;
import org.apache.flink.configuration.PipelineOptions;
import org.apache.flink.configuration.ReadableConfig;

/**
 * A configuration document that changes while a job runs. Store it in a field of a rich function, and call
 * {@link #open} and {@link #close} from the function's methods of the same names.
 *
 * <p>Unlike on Streamkeeper, checkpoints do not carry the document: each JVM switches when ZooKeeper notifies it,
 * and replayed rows see the latest revision.
 */
public final class LiveConfig implements Serializable, AutoCloseable {
    /** The znode of the Streamkeeper cluster that has the documents. {@code streamkeeper run} sets it. */
    public static final ConfigOption<String> CLUSTER_PATH =
            ConfigOptions.key("streamkeeper.cluster-path").stringType().defaultValue("/streamkeeper/default");

    private static final long serialVersionUID = 1;

    private final ZooKeeperSettings settings;
    private final String path;
    private transient DocumentWatch watch;

    private LiveConfig(ZooKeeperSettings settings, String path) {
        this.settings = settings;
        this.path = path;
    }

    /**
     * The document with this name: {@code job}, {@code cluster}, or that of a shared document. The configuration is
     * the job's, such as {@code env.getConfiguration()}.
     */
    public static LiveConfig of(ReadableConfig configuration, String name) {
        String scope = scope(name, configuration.get(PipelineOptions.NAME));
        String path = configuration.get(CLUSTER_PATH) + "/config/" + scope;
        return new LiveConfig(ZooKeeperSettings.of(configuration), path);
    }

    static String scope(String name, String jobName) {
        if (name.equals("cluster")) {
            return name;
        }
        if (name.equals("job") && jobName == null) {
            throw new IllegalArgumentException("The configuration document 'job' needs the key 'pipeline.name'.");
        }

        String scope = name.equals("job") ? "job/" + jobName : "shared/" + name.replaceFirst("^shared/", "");
        if (!scope.matches("[a-z]+/[^/]+")) {
            throw new IllegalArgumentException("'" + scope + "' is not the name of a configuration document.");
        }
        return scope;
    }

    /** Reads the document, so that the first row already sees it. Waits for at most the session timeout. */
    public void open() throws IOException, InterruptedException {
        if (watch == null) {
            watch = DocumentWatch.acquire(settings, path);
        }
    }

    /** The latest revision. It does not block or query ZooKeeper, so call it once for each row. */
    public ConfigDocument current() throws IOException {
        if (watch == null) {
            throw new IllegalStateException("Call LiveConfig.open() in the function's open().");
        }
        return watch.current();
    }

    @Override
    public void close() throws InterruptedException {
        DocumentWatch released = watch;
        watch = null;
        if (released != null) {
            released.release();
        }
    }
}
