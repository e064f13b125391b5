import java.nio.ByteBuffer;
import java.nio.ByteOrder;

/** Bytes that grow at their end. */
final class Bytes {
    /** No answer is longer. */
    private static final int MAX = 1 << 30;

    private ByteBuffer buffer = ByteBuffer.allocate(256).order(ByteOrder.LITTLE_ENDIAN);

    /** Where so many more can be put. */
    ByteBuffer room(int more) {
        if (buffer.remaining() < more) {
            long needed = (long) buffer.position() + more;
            if (needed > MAX) {
                throw new IllegalStateException("the results of one batch have more than " + MAX + " bytes");
            }
            ByteBuffer larger = ByteBuffer.allocate((int) Math.min(2 * needed, (long) MAX)).order(ByteOrder.LITTLE_ENDIAN);
            buffer = larger.put(buffer.array(), 0, buffer.position());
        }
        return buffer;
    }

    void put(byte[] bytes) {
        room(bytes.length).put(bytes);
    }

    void put(Bytes other) {
        room(other.size()).put(other.array(), 0, other.size());
    }

    /** Appends a bit to the `count` that are there. */
    void putBit(int count, boolean bit) {
        if ((count & 7) == 0) {
            room(1).put((byte) 0);
        }
        if (bit) {
            byte[] bits = buffer.array();
            bits[count >> 3] = (byte) (bits[count >> 3] | 1 << (count & 7));
        }
    }

    byte[] array() {
        return buffer.array();
    }

    int size() {
        return buffer.position();
    }

    void clear() {
        buffer.clear();
    }
}
