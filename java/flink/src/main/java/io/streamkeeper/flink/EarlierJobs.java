package io.streamkeeper.flink;

import java.io.IOException;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;

/**
 * Copies what other jobs have emitted since a snapshot: the job that took it, and the successors that restored it.
 * A source that passes through those states retracts them. Their logs stay, because these jobs may still run.
 *
 * <p>Invariant: a copied entry keeps its position, so the union of the logs has it once.
 */
final class EarlierJobs {
    /** Decides about a log that cannot serve the restore. It either throws, or the restore goes on without the log. */
    interface LossHandler {
        void onLoss(String location, IOException cause) throws IOException;
    }

    private final ZnodeSplit restored;
    private final ZnodeSelection selection;
    private final Set<String> found = new HashSet<>();
    private final Deque<String> unread = new ArrayDeque<>();
    private final Map<String, LogHistory> histories = new HashMap<>();
    private final NavigableMap<Long, LogEntry> entries = new TreeMap<>();

    EarlierJobs(ZnodeSplit restored, ZnodeSelection selection) {
        this.restored = restored;
        this.selection = selection;
    }

    /** Fills the empty log of a new job, and records that job as a successor of the others. */
    void continueIn(ReplayLog log, String ownLocation, LossHandler losses) throws IOException {
        // The new job is among the successors after a failed attempt.
        found.addAll(List.of(ownLocation, restored.logLocation));
        unread.add(restored.logLocation);
        while (!unread.isEmpty()) {
            String location = unread.remove();
            try {
                read(location);
            } catch (IOException e) {
                losses.onLoss(location, e);
            }
        }

        // A rejected job must not get here: as a successor, it would block the restore of the right snapshot.
        for (Map.Entry<String, LogHistory> history : histories.entrySet()) {
            try {
                history.getValue().addSuccessor(ownLocation);
            } catch (IOException e) {
                losses.onLoss(history.getKey(), new IOException("This job cannot record its restore there: "
                        + "make the directory writable.", e));
            }
        }
        log.append(List.copyOf(entries.values()));
    }

    private void read(String location) throws IOException {
        LogDirectory directory = LogDirectory.existing(location);
        LogHistory history = directory.history;
        histories.put(location, history);
        history.successors().stream().filter(found::add).forEach(unread::add);

        // A running job stores a checkpoint before it truncates its log, so this order misses nothing.
        Map<String, List<LogEntry>> files = directory.readAll();
        ZnodeSplit start = history.checkpoint();
        NavigableMap<Long, LogEntry> logged = ReplayLog.union(files, start.logPosition);

        // A restart after a savepoint goes back to the last checkpoint, and writes earlier values again.
        boolean passesThroughSnapshot = location.equals(restored.logLocation)
                && start.logPosition <= restored.logPosition && !history.hasReplayedAfter(restored.logPosition);
        boolean startsAtSnapshot = hasRestoredZnodes(start) && logged.lowerKey(restored.logPosition) == null;
        if (!passesThroughSnapshot && !startsAtSnapshot) {
            throw new IOException("Its job has since completed or restored a checkpoint with other znodes: "
                    + "restore the latest snapshot of the job that ran last.");
        }

        logged.headMap(restored.logPosition).clear();
        boolean hasOtherZnodes = logged.values().removeIf(entry -> !selection.contains(entry.path));
        entries.putAll(logged);
        if (hasOtherZnodes) {
            throw new IOException("It has changes of znodes that this source does not select: "
                    + "restore the earlier program, and stop it with a savepoint.");
        }
    }

    private boolean hasRestoredZnodes(ZnodeSplit checkpoint) {
        Map<String, Znode> byPath = new HashMap<>();
        restored.emitted.forEach(znode -> byPath.put(znode.path, znode));
        return checkpoint.emitted.size() == byPath.size()
                && checkpoint.emitted.stream().allMatch(znode -> ZnodeMirror.isSame(byPath.get(znode.path), znode));
    }
}
