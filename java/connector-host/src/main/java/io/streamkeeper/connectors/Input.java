package io.streamkeeper.connectors;

import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Function;

/** Reads a payload: little-endian numbers, and strings, byte arrays and lists after their lengths. */
final class Input {
    final ByteBuffer buffer;

    Input(byte[] bytes) {
        buffer = ByteBuffer.wrap(bytes).order(ByteOrder.LITTLE_ENDIAN);
    }

    boolean flag() {
        return buffer.get() != 0;
    }

    int count() {
        return buffer.getInt();
    }

    long number() {
        return buffer.getLong();
    }

    byte[] bytes() {
        byte[] bytes = new byte[count()];
        buffer.get(bytes);
        return bytes;
    }

    String text() {
        return new String(bytes(), StandardCharsets.UTF_8);
    }

    /** A string that follows a flag, or null. */
    String optionalText() {
        return flag() ? text() : null;
    }

    /** Skips bytes, and returns where they begin. */
    int skip(int length) {
        int start = buffer.position();
        buffer.position(start + length);
        return start;
    }

    <T> List<T> list(Function<Input, T> item) {
        List<T> items = new ArrayList<>();
        for (int left = count(); left > 0; left--) {
            items.add(item.apply(this));
        }
        return items;
    }

    int[] indices() {
        return list(Input::count).stream().mapToInt(Integer::intValue).toArray();
    }

    Map<String, String> map() {
        Map<String, String> map = new LinkedHashMap<>();
        list(in -> map.put(in.text(), in.text()));
        return map;
    }
}
