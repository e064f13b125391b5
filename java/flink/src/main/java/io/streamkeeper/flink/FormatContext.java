package io.streamkeeper.flink;

import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.metrics.MetricGroup;
import org.apache.flink.util.SimpleUserCodeClassLoader;
import org.apache.flink.util.UserCodeClassLoader;

/** The context in which a task's thread opens a {@link ZnodeDecoder}. */
public final class FormatContext implements DeserializationSchema.InitializationContext {
    private final MetricGroup metrics;

    public FormatContext(MetricGroup metrics) {
        this.metrics = metrics;
    }

    @Override
    public MetricGroup getMetricGroup() {
        return metrics;
    }

    @Override
    public UserCodeClassLoader getUserCodeClassLoader() {
        return SimpleUserCodeClassLoader.create(Thread.currentThread().getContextClassLoader());
    }
}
