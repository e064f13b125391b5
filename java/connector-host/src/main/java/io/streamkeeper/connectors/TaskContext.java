package io.streamkeeper.connectors;

import java.util.HashMap;
import java.util.Map;
import java.util.OptionalLong;
import java.util.UUID;
import org.apache.flink.api.common.ExecutionConfig;
import org.apache.flink.api.common.JobID;
import org.apache.flink.api.common.JobInfo;
import org.apache.flink.api.common.JobInfoImpl;
import org.apache.flink.api.common.TaskInfo;
import org.apache.flink.api.common.TaskInfoImpl;
import org.apache.flink.api.common.functions.RuntimeContext;
import org.apache.flink.api.common.functions.util.RuntimeUDFContext;
import org.apache.flink.metrics.groups.OperatorMetricGroup;
import org.apache.flink.runtime.metrics.groups.UnregisteredMetricGroups;
import org.apache.flink.util.SimpleUserCodeClassLoader;
import org.apache.flink.util.UserCodeClassLoader;

/** Identifies the subtask that a writer, a committer or a lookup function runs in. */
class TaskContext {
    private static final int DEFAULT_MAX_PARALLELISM = 128;

    final OperatorMetricGroup metrics = UnregisteredMetricGroups.createUnregisteredOperatorMetricGroup();
    private final JobInfo job;
    private final TaskInfo task;
    /** Zero if there is none. */
    private final long restoredCheckpoint;

    /** The context of code that does not depend on its subtask. */
    TaskContext() {
        job = new JobInfoImpl(new JobID(), "Streamkeeper");
        task = new TaskInfoImpl("connector", DEFAULT_MAX_PARALLELISM, 0, 1, 0);
        restoredCheckpoint = 0;
    }

    TaskContext(Input in) {
        // The job's id is the same after a restore: some sinks name their transactions by it.
        UUID id = UUID.nameUUIDFromBytes(in.bytes());
        job = new JobInfoImpl(new JobID(id.getLeastSignificantBits(), id.getMostSignificantBits()), "Streamkeeper");
        int subtask = in.count();
        int parallelism = in.count();
        task = new TaskInfoImpl("connector", Math.max(in.count(), parallelism), subtask, parallelism, in.count());
        restoredCheckpoint = in.number();
    }

    TaskContext(TaskContext other) {
        job = other.job;
        task = other.task;
        restoredCheckpoint = other.restoredCheckpoint;
    }

    /** The context of one of the subtasks that this JVM runs on behalf of a single task. */
    TaskContext(TaskContext host, int subtask, int parallelism) {
        job = host.job;
        int maxParallelism = Math.max(host.task.getMaxNumberOfParallelSubtasks(), parallelism);
        task = new TaskInfoImpl("connector", maxParallelism, subtask, parallelism, host.task.getAttemptNumber());
        restoredCheckpoint = host.restoredCheckpoint;
    }

    public JobInfo getJobInfo() {
        return job;
    }

    public TaskInfo getTaskInfo() {
        return task;
    }

    public OptionalLong getRestoredCheckpointId() {
        return restoredCheckpoint == 0 ? OptionalLong.empty() : OptionalLong.of(restoredCheckpoint);
    }

    public UserCodeClassLoader getUserCodeClassLoader() {
        return SimpleUserCodeClassLoader.create(TableDefinition.classLoader());
    }

    RuntimeContext runtimeContext() {
        return new RuntimeUDFContext(
                job, task, TableDefinition.classLoader(), new ExecutionConfig(), Map.of(), new HashMap<>(), metrics);
    }

    /** Whether this subtask takes over the state of a subtask of the restored checkpoint. */
    boolean inherits(int earlierSubtask) {
        return earlierSubtask % task.getNumberOfParallelSubtasks() == task.getIndexOfThisSubtask();
    }
}
