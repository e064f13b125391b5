package io.streamkeeper.flink;

import java.io.IOException;
import java.io.Serializable;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Objects;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.ConfigOptions;
import org.apache.flink.configuration.IllegalConfigurationException;
import org.apache.flink.configuration.ReadableConfig;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.Watcher;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.ZooKeeper;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.client.ZKClientConfig;

/** How to connect to ZooKeeper. It is immutable, and becomes part of the job graph. */
public final class ZooKeeperSettings implements Serializable {
    /** The servers. {@code streamkeeper run} sets it. */
    public static final ConfigOption<String> QUORUM = ConfigOptions.key("streamkeeper.zookeeper.quorum")
            .stringType().noDefaultValue().withFallbackKeys("high-availability.zookeeper.quorum");
    /** A file with {@code user:password} on each TaskManager. Flink would expose a password in its configuration. */
    public static final ConfigOption<String> DIGEST_FILE =
            ConfigOptions.key("streamkeeper.zookeeper.digest-file").stringType().noDefaultValue();
    public static final Duration DEFAULT_SESSION_TIMEOUT = Duration.ofSeconds(60);

    private static final long serialVersionUID = 1;
    /** One response lists all children of a znode. The client's default of 1 MB fits only 26,000 UUIDs. */
    private static final int MAX_RESPONSE_BYTES = (int) ZnodeSelection.DEFAULT_MAX_BYTES;

    private final String quorum;
    private final Duration sessionTimeout;
    private final String digest;
    private final String digestFile;
    /** What a source needs from the job's configuration. It is no part of equality. */
    private final LogSettings logSettings;

    private ZooKeeperSettings(
            String quorum, Duration sessionTimeout, String digest, String digestFile, LogSettings logSettings) {
        this.quorum = Objects.requireNonNull(quorum);
        this.sessionTimeout = sessionTimeout;
        this.digest = digest;
        this.digestFile = digestFile;
        this.logSettings = logSettings;
    }

    /** The servers at {@code host:port,host:port/chroot}, without authentication. */
    public static ZooKeeperSettings of(String quorum) {
        return new ZooKeeperSettings(quorum, DEFAULT_SESSION_TIMEOUT, null, null, LogSettings.UNKNOWN);
    }

    /** The servers and credentials that a job's configuration names, such as {@code env.getConfiguration()}. */
    public static ZooKeeperSettings of(ReadableConfig configuration) {
        String quorum = configuration.getOptional(QUORUM).orElseThrow(() -> new IllegalConfigurationException(
                "No ZooKeeper is configured: set '" + QUORUM.key() + "' to host:port,host:port."));
        return new ZooKeeperSettings(quorum, DEFAULT_SESSION_TIMEOUT, null, configuration.get(DIGEST_FILE),
                LogSettings.of(configuration));
    }

    /** Sets the session timeout, which also limits how long a write or a first read waits for ZooKeeper. */
    public ZooKeeperSettings withSessionTimeout(Duration timeout) {
        if (timeout.toMillis() < 1 || timeout.toMillis() > Integer.MAX_VALUE) {
            throw new IllegalArgumentException("The session timeout must be from 1 ms to 24 days, not " + timeout);
        }
        return new ZooKeeperSettings(quorum, timeout, digest, digestFile, logSettings);
    }

    /** Authenticates with {@code user:password} in the {@code digest} scheme. */
    public ZooKeeperSettings withDigest(String credentials) {
        return new ZooKeeperSettings(quorum, sessionTimeout, credentials, null, logSettings);
    }

    LogSettings logSettings() {
        return logSettings;
    }

    Duration sessionTimeout() {
        return sessionTimeout;
    }

    /** Starts a session, without waiting for its connection. */
    ZooKeeper open(Watcher watcher) throws IOException {
        String credentials = digestFile == null ? digest : Files.readString(Path.of(digestFile)).strip();
        ZKClientConfig config = new ZKClientConfig();
        int maxResponseBytes = Math.max(MAX_RESPONSE_BYTES, config.getInt(ZKClientConfig.JUTE_MAXBUFFER, 0));
        config.setProperty(ZKClientConfig.JUTE_MAXBUFFER, Integer.toString(maxResponseBytes));

        ZooKeeper session = new ZooKeeper(quorum, (int) sessionTimeout.toMillis(), watcher, config);
        if (credentials != null) {
            session.addAuthInfo("digest", credentials.getBytes(StandardCharsets.UTF_8));
        }
        return session;
    }

    @Override
    public boolean equals(Object other) {
        if (!(other instanceof ZooKeeperSettings)) {
            return false;
        }
        ZooKeeperSettings that = (ZooKeeperSettings) other;
        return quorum.equals(that.quorum) && sessionTimeout.equals(that.sessionTimeout)
                && Objects.equals(digest, that.digest) && Objects.equals(digestFile, that.digestFile);
    }

    @Override
    public int hashCode() {
        return quorum.hashCode();
    }

    /** The servers, without the credentials. */
    @Override
    public String toString() {
        return "the ZooKeeper at " + quorum;
    }
}
