package io.streamkeeper.connectors;

import java.io.IOException;
import java.io.OutputStream;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.VarHandle;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;

/** Builds a payload or an Arrow buffer, in the encoding that {@link Input} reads. */
final class Output {
    private static final int MAX_BYTES = 1 << 30;
    private static final VarHandle INT = MethodHandles.byteArrayViewVarHandle(int[].class, ByteOrder.LITTLE_ENDIAN);
    private static final VarHandle LONG = MethodHandles.byteArrayViewVarHandle(long[].class, ByteOrder.LITTLE_ENDIAN);

    private byte[] bytes = new byte[64];
    private int size;

    /** Appends room for some bytes, and returns where it begins. It may replace {@link #bytes}. */
    private int grow(int more) {
        long needed = (long) size + more;
        if (needed > bytes.length) {
            if (needed > MAX_BYTES) {
                throw new IllegalStateException("a batch or a state exceeds " + MAX_BYTES + " bytes");
            }
            bytes = Arrays.copyOf(bytes, (int) Math.min(2 * needed, MAX_BYTES));
        }
        size += more;
        return size - more;
    }

    Output octet(int value) {
        int at = grow(1);
        bytes[at] = (byte) value;
        return this;
    }

    Output flag(boolean flag) {
        return octet(flag ? 1 : 0);
    }

    Output count(int value) {
        int at = grow(Integer.BYTES);
        INT.set(bytes, at, value);
        return this;
    }

    Output number(long value) {
        int at = grow(Long.BYTES);
        LONG.set(bytes, at, value);
        return this;
    }

    void zeros(int length) {
        int at = grow(length);
        Arrays.fill(bytes, at, at + length, (byte) 0);
    }

    /** Appends a bit to a bitmap that has {@code index} bits. */
    void bit(int index, boolean bit) {
        if ((index & 7) == 0) {
            octet(0);
        }
        if (bit) {
            bytes[index >> 3] |= (byte) (1 << (index & 7));
        }
    }

    /** Appends bytes without their length. */
    Output raw(byte[] more, int length) {
        int at = grow(length);
        System.arraycopy(more, 0, bytes, at, length);
        return this;
    }

    Output raw(Output other) {
        return raw(other.bytes, other.size);
    }

    Output bytes(byte[] more) {
        return count(more.length).raw(more, more.length);
    }

    Output text(String text) {
        return bytes(text.getBytes(StandardCharsets.UTF_8));
    }

    Output list(Collection<byte[]> items) {
        count(items.size());
        items.forEach(this::bytes);
        return this;
    }

    Output texts(Collection<String> items) {
        count(items.size());
        items.forEach(this::text);
        return this;
    }

    /** Appends the entries that have a value. */
    Output map(Map<String, String> map) {
        Map<String, String> entries = new LinkedHashMap<>(map);
        entries.values().removeIf(Objects::isNull);
        count(entries.size());
        entries.forEach((key, value) -> text(key).text(value));
        return this;
    }

    int size() {
        return size;
    }

    byte[] toArray() {
        return Arrays.copyOf(bytes, size);
    }

    void writeTo(OutputStream stream) throws IOException {
        stream.write(bytes, 0, size);
    }

    void clear() {
        size = 0;
    }
}
