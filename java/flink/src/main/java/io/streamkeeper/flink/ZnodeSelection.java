package io.streamkeeper.flink;

import java.io.Serializable;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.common.PathUtils;

/** The znodes that a source reads, and the limits of their number and size. It is immutable. */
public final class ZnodeSelection implements Serializable {
    public static final int DEFAULT_MAX_ZNODES = 100_000;
    public static final long DEFAULT_MAX_BYTES = 256L << 20;

    private static final long serialVersionUID = 1;

    /** Which znodes are selected, relative to the root. */
    public enum Mode {
        /** The root itself. */
        NODE,
        /** The root's children. */
        CHILDREN,
        /** All descendants of the root. */
        TREE
    }

    final String root;
    final Mode mode;
    final int maxZnodes;
    final long maxBytes;

    public ZnodeSelection(String root, Mode mode) {
        this(root, mode, DEFAULT_MAX_ZNODES, DEFAULT_MAX_BYTES);
    }

    /** A source fails if it finds more znodes, or if their paths and data together are larger. */
    public ZnodeSelection(String root, Mode mode, int maxZnodes, long maxBytes) {
        PathUtils.validatePath(root);
        this.root = root;
        this.mode = mode;
        this.maxZnodes = maxZnodes;
        this.maxBytes = maxBytes;
    }

    /** Whether the znode at this path is selected. */
    public boolean contains(String path) {
        if (mode == Mode.NODE) {
            return path.equals(root);
        }
        String prefix = join(root, "");
        boolean isDescendant = path.length() > prefix.length() && path.startsWith(prefix);
        return isDescendant && (mode == Mode.TREE || path.indexOf('/', prefix.length()) < 0);
    }

    /** A descendant's path relative to the root. */
    public String keyOf(String path) {
        return path.substring(join(root, "").length());
    }

    /** The path of the znode with this key. The root's key is null. */
    public String pathOf(String key) {
        return key == null ? root : join(root, key);
    }

    static String join(String parent, String name) {
        return parent.equals("/") ? "/" + name : parent + "/" + name;
    }

    @Override
    public String toString() {
        return root;
    }
}
