package io.streamkeeper.flink;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.function.Predicate;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * The logged values that a user has excluded from replay. A source cannot tell a bad value from an outage of a sink.
 *
 * <p>A line is {@code PATH@MZXID} for one value, or {@code PATH@FIRST..LAST} for a range at and below a path.
 * {@code start-afresh JOB_ID} skips the values that are lost since a snapshot of that job.
 */
final class SkippedValues {
    static final String PATH = "/flink-skipped-values";
    static final String START_AFRESH = "start-afresh ";
    static final String ADD_LINE = "add this line to the znode " + PATH + ": ";
    static final String HOW_TO_SKIP = "you can skip it. No job then retracts it, so a sink without transactions keeps "
            + "a stale row if it has stored the value under a key that the next value does not overwrite. To accept "
            + "that, overwrite the znode with a valid value, and " + ADD_LINE;

    private static final Logger LOG = LoggerFactory.getLogger(SkippedValues.class);
    private static final String ZXID = "(0[xX][0-7]?\\p{XDigit}{1,15}|0|[1-9]\\d{0,17})";
    private static final Pattern LINE = Pattern.compile("(/.*)@" + ZXID + "(?:\\.\\." + ZXID + ")?");

    private final Set<String> ids = new HashSet<>();
    private final List<Predicate<Znode>> ranges = new ArrayList<>();
    private final Set<String> afreshJobIds = new HashSet<>();

    /** A malformed line is no error, because all jobs share the list. */
    SkippedValues(String text) {
        text.replace("\uFEFF", "").lines().map(String::strip).filter(line -> !line.isEmpty()).forEach(this::add);
    }

    private void add(String line) {
        if (line.startsWith(START_AFRESH)) {
            afreshJobIds.add(line.substring(START_AFRESH.length()).strip());
            return;
        }

        Matcher parts = LINE.matcher(line);
        if (!parts.matches()) {
            // Warning kind: no effect.
            LOG.warn("Ignoring '{}' in {}: write PATH@MZXID, PATH@FIRST..LAST or start-afresh JOB_ID.", line, PATH);
            return;
        }

        String path = parts.group(1);
        long first = Long.decode(parts.group(2));
        if (parts.group(3) == null) {
            ids.add(id(path, first));
            return;
        }

        long last = Long.decode(parts.group(3));
        String prefix = ZnodeSelection.join(path, "");
        ranges.add(znode -> first <= znode.mzxid && znode.mzxid <= last && (znode.path + "/").startsWith(prefix));
    }

    boolean contains(Znode znode) {
        return ids.contains(id(znode)) || ranges.stream().anyMatch(range -> range.test(znode));
    }

    boolean startsAfresh(String jobId) {
        return afreshJobIds.contains(jobId);
    }

    static String id(Znode znode) {
        return id(znode.path, znode.mzxid);
    }

    private static String id(String path, long mzxid) {
        return path + "@0x" + Long.toHexString(mzxid);
    }
}
