package io.streamkeeper.flink;

import java.io.IOException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Comparator;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import org.apache.flink.core.fs.UnsupportedFileSystemSchemeException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Finds what a restored job and its successors have written to the sinks since its snapshot. A source that passes
 * through those states retracts them. Their logs are only read, because these jobs may still run.
 */
final class EarlierJobs {
    private static final Logger LOG = LoggerFactory.getLogger(EarlierJobs.class);
    private static final int MAX_VISITED_JOBS = 1000;
    /** A job's log includes those of its predecessors, so only jobs that ran side by side need a replay each. */
    private static final int MAX_REPLAYED_JOBS = 8;
    private static final long NOTHING_COPIED = -1;

    /** The state of a job's sinks: a checkpoint, and any prefix of the entries. */
    private static final class Output {
        final String location;
        /** Null if the entries continue the restored snapshot. */
        final ZnodeSplit checkpoint;
        final List<LogEntry> entries;
        final Map<String, Long> successors;
        /** Positions follow the clock, so this orders the jobs by their last activity. */
        final long end;

        Output(String location, ZnodeSplit checkpoint, Collection<LogEntry> entries, Map<String, Long> successors,
                long end) {
            this.location = location;
            this.checkpoint = checkpoint;
            this.entries = List.copyOf(entries);
            this.successors = successors;
            this.end = end;
        }

        boolean includes(Output earlier) {
            return end > earlier.end && earlier.successors.getOrDefault(location, NOTHING_COPIED) >= earlier.end;
        }
    }

    private final ZnodeSplit restored;
    private final List<Output> outputs = new ArrayList<>();
    /** The history of each job that was found, and the end of its output. */
    private final Map<LogHistory, Long> ends = new HashMap<>();

    /** The new job, whose log is in {@code ownLocation}, may be among the successors after a failed attempt. */
    EarlierJobs(ZnodeSplit restored, String ownLocation) throws IOException {
        this.restored = restored;

        Set<String> found = new HashSet<>(List.of(ownLocation, restored.logLocation));
        Deque<String> unread = new ArrayDeque<>(List.of(restored.logLocation));
        for (int visited = 0; visited < MAX_VISITED_JOBS && !unread.isEmpty(); visited++) {
            read(unread.remove()).stream().filter(found::add).forEach(unread::add);
        }
        if (!unread.isEmpty()) {
            LOG.warn("Over {} jobs continue the restored snapshot. Rows of the others may stay in the sinks.",
                    MAX_VISITED_JOBS);
        }
    }

    /** Returns the job's successors. A savepoint must remain usable without its job's directory. */
    private Set<String> read(String location) throws IOException {
        try {
            Output output = readOutput(location);
            outputs.add(output);
            outputs.sort(Comparator.comparingLong(each -> each.end));
            if (outputs.size() > MAX_REPLAYED_JOBS) {
                outputs.remove(0);
            }
            return output.successors.keySet();
        } catch (UnsupportedFileSystemSchemeException e) {
            warnOfMissingLog(location);
            return Set.of();
        } catch (IOException e) {
            throw new IOException("Cannot read the replay log of an earlier job in " + location
                    + ": make it readable. To give it up, take a savepoint with 'scan.replayable' = 'false' or "
                    + "withoutReplayLog().", e);
        }
    }

    private Output readOutput(String location) throws IOException {
        LogDirectory directory = new LogDirectory(location);
        LogHistory history = directory.history;
        // A running job stores a checkpoint before it truncates its log, so this order misses nothing.
        Map<String, List<LogEntry>> files = directory.readAll();
        ZnodeSplit checkpoint = history.checkpoint();
        if (checkpoint == null) {
            warnOfMissingLog(location);
            return new Output(location, null, ReplayLog.union(files, restored.logPosition).values(), Map.of(), 0);
        }

        NavigableMap<Long, LogEntry> entries = ReplayLog.union(files, checkpoint.logPosition);
        long end = entries.isEmpty() ? checkpoint.logPosition : entries.lastKey();
        ends.put(history, end);
        if (!location.equals(restored.logLocation) || checkpoint.logPosition > restored.logPosition) {
            return new Output(location, checkpoint, entries.values(), history.successors(), end);
        }

        // A restart after a savepoint goes back to the last checkpoint, and writes earlier values again.
        if (!history.hasReplayedAfter(restored.logPosition)) {
            entries = entries.tailMap(restored.logPosition, true);
        }
        return new Output(location, null, entries.values(), history.successors(), end);
    }

    static void warnOfMissingLog(String location) {
        LOG.warn("The replay log {} is not available here. If its job ran on after the restored snapshot, "
                + "the rows that it wrote then may stay in the sinks.", location);
    }

    /** Copies the jobs' outputs to a new job's log, which later restores of their snapshots then find. */
    void continueIn(ReplayLog log, String location, ZnodeSelection selection, long now) throws IOException {
        ends.keySet().forEach(history -> addSuccessor(history, location, NOTHING_COPIED));
        log.append(entries(selection, now));
        ends.forEach((history, end) -> addSuccessor(history, location, end));
    }

    /** A read-only directory must not prevent a restore. */
    private static void addSuccessor(LogHistory history, String location, long copiedPosition) {
        try {
            history.addSuccessor(location, copiedPosition);
        } catch (IOException e) {
            LOG.warn("Cannot write beside the replay log of an earlier job. A later restore of its snapshots "
                    + "may leave this job's rows in the sinks.", e);
        }
    }

    /** The entries that lead from the restored snapshot through each job's output. */
    List<LogEntry> entries(ZnodeSelection selection, long now) {
        Map<String, Znode> state = byPath(restored.emitted);
        List<LogEntry> entries = new ArrayList<>();
        long position = Math.max(restored.logPosition, LogEntry.positionAt(now));
        for (Output output : outputs) {
            // Otherwise each failed submission would double the log.
            if (outputs.stream().anyMatch(later -> later.includes(output))) {
                continue;
            }

            List<LogEntry> steps = output.checkpoint == null ? new ArrayList<>() : changes(state, output.checkpoint);
            steps.addAll(output.entries);
            steps.removeIf(step -> !selection.contains(step.path));

            for (LogEntry step : steps) {
                state.compute(step.path, (path, previous) -> step.znode);
                entries.add(new LogEntry(position++, now, step.path, step.znode));
            }
        }
        return entries;
    }

    /** Deletions come first, because a sink's key may have moved to another znode. The entries have no positions. */
    private static List<LogEntry> changes(Map<String, Znode> state, ZnodeSplit checkpoint) {
        Map<String, Znode> target = byPath(checkpoint.emitted);
        List<LogEntry> changes = new ArrayList<>();
        for (String path : state.keySet()) {
            if (!target.containsKey(path)) {
                changes.add(new LogEntry(0, 0, path, null));
            }
        }

        List<Znode> updates = new ArrayList<>(checkpoint.emitted);
        updates.removeIf(znode -> ZnodeMirror.isSame(state.get(znode.path), znode));
        updates.sort(Comparator.comparingLong(znode -> znode.mzxid));
        updates.forEach(znode -> changes.add(new LogEntry(0, 0, znode.path, znode)));
        return changes;
    }

    private static Map<String, Znode> byPath(List<Znode> znodes) {
        Map<String, Znode> map = new HashMap<>();
        znodes.forEach(znode -> map.put(znode.path, znode));
        return map;
    }
}
