package io.streamkeeper.flink;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.AbstractMap.SimpleEntry;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * A reader's view of the {@link LogStore}, which has the location of its log, and its files if there is no directory.
 * A file is stored in chunks, because Flink limits the size of a message. It is not thread-safe.
 *
 * <p>Invariant: one request is in flight at most, so the store has always applied a prefix of the writes.
 */
final class JobManagerLog implements ReplayLog.Storage {
    static final int CHUNK_BYTES = 1 << 20;

    private static final String LOCATION_KEY = "location";
    /** Gives all offsets the same number of digits, so that the keys of a file sort in order. */
    private static final long OFFSET_BASE = 10_000_000_000L;

    private final String name;
    private final int chunkBytes;
    private final Consumer<LogEvents.Request> sender;
    private final Map<String, List<String>> keysByFile = new HashMap<>();
    private final Map<String, ByteArrayOutputStream> loadedFiles = new HashMap<>();
    private final Deque<Map.Entry<String, byte[]>> unsent = new ArrayDeque<>();
    private CompletableFuture<Void> answered = CompletableFuture.completedFuture(null);
    /** Null once all keys are loaded. */
    private String lastLoadedKey = "";
    private String location;

    JobManagerLog(String name, int chunkBytes, Consumer<LogEvents.Request> sender) {
        this.name = name;
        this.chunkBytes = chunkBytes;
        this.sender = sender;
    }

    /** Whether the log is loaded, and all writes are stored. */
    boolean isSynced() {
        return answered.isDone() && lastLoadedKey == null && unsent.isEmpty();
    }

    /** Sends the next request, unless one is in flight. The future completes with the response. */
    CompletableFuture<Void> sync() {
        if (!answered.isDone()) {
            return answered;
        }

        LogEvents.Request request = new LogEvents.Request(name, lastLoadedKey);
        long bytes = 0;
        while (!unsent.isEmpty() && bytes < chunkBytes && !request.writes.containsKey(unsent.getFirst().getKey())) {
            Map.Entry<String, byte[]> write = unsent.removeFirst();
            request.writes.put(write.getKey(), write.getValue());
            bytes += write.getKey().length() + (write.getValue() == null ? 0 : write.getValue().length);
        }

        answered = new CompletableFuture<>();
        sender.accept(request);
        return answered;
    }

    void onResponse(LogEvents.Response response) {
        lastLoadedKey = response.key;
        if (LOCATION_KEY.equals(response.key)) {
            location = new String(response.value, StandardCharsets.UTF_8);
        } else if (response.key != null) {
            String file = response.key.substring(0, response.key.indexOf('/'));
            keysByFile.computeIfAbsent(file, key -> new ArrayList<>()).add(response.key);
            loadedFiles.computeIfAbsent(file, key -> new ByteArrayOutputStream()).writeBytes(response.value);
        }
        answered.complete(null);
    }

    /** Null until an attempt on this JobManager has chosen one. */
    String location() {
        return location;
    }

    void setLocation(String chosen) {
        location = chosen;
        unsent.add(new SimpleEntry<>(LOCATION_KEY, chosen.getBytes(StandardCharsets.UTF_8)));
    }

    /** Hands over the files of earlier attempts, so it can be called only once. */
    @Override
    public Map<String, List<LogEntry>> readAll() throws IOException {
        assert lastLoadedKey == null;
        Map<String, List<LogEntry>> files = new HashMap<>();
        for (String file : keysByFile.keySet()) {
            byte[] content = LogFileCodec.withoutChecksum(file, loadedFiles.remove(file).toByteArray());
            files.put(file, LogFileCodec.decode(file, content));
        }
        return files;
    }

    @Override
    public String write(Collection<LogEntry> entries) throws IOException {
        byte[] content = LogFileCodec.withChecksum(LogFileCodec.encode(entries));
        String file = UUID.randomUUID().toString();
        List<String> keys = new ArrayList<>();
        for (int start = 0; start < content.length; start += chunkBytes) {
            String key = file + "/" + (OFFSET_BASE + start);
            int end = Math.min(content.length, start + chunkBytes);
            keys.add(key);
            unsent.add(new SimpleEntry<>(key, Arrays.copyOfRange(content, start, end)));
        }

        keysByFile.put(file, keys);
        return file;
    }

    @Override
    public void delete(String file) {
        keysByFile.remove(file).forEach(key -> unsent.add(new SimpleEntry<>(key, null)));
    }
}
