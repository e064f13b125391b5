package io.streamkeeper.flink;

import java.io.IOException;
import org.apache.flink.shaded.jackson2.com.fasterxml.jackson.databind.JsonNode;
import org.apache.flink.shaded.jackson2.com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.flink.shaded.jackson2.com.fasterxml.jackson.databind.node.MissingNode;

/** One revision of a configuration document, as {@code streamkeeper config} writes it. It is immutable. */
public final class ConfigDocument {
    /** The state before the first revision. */
    static final ConfigDocument MISSING = new ConfigDocument(0, MissingNode.getInstance());

    private static final int FORMAT_VERSION = 1;
    private static final ObjectMapper JSON = new ObjectMapper();

    private final long revision;
    private final JsonNode data;

    private ConfigDocument(long revision, JsonNode data) {
        this.revision = revision;
        this.data = data;
    }

    static ConfigDocument parse(byte[] bytes) throws IOException {
        JsonNode document = JSON.readTree(bytes);
        JsonNode data = document.path("data");
        long revision = document.path("revision").longValue();
        if (document.path("v").intValue() != FORMAT_VERSION || revision < 1 || !data.isObject()) {
            throw new IOException("expected the form {\"v\":1,\"revision\":1,\"data\":{…}}");
        }
        boolean isDeleted = data.size() == 1 && data.path("$deleted").booleanValue();
        return new ConfigDocument(revision, isDeleted ? MissingNode.getInstance() : data);
    }

    /** The number of this revision, or 0 before the first. */
    public long revision() {
        return revision;
    }

    /**
     * The value at a dotted path such as {@code hosts.0}, or at a JSON pointer. Strings are returned verbatim, and
     * other values as JSON. The result is null if the value is absent or null.
     */
    public String get(String key) {
        JsonNode value = data;
        if (key.startsWith("/")) {
            value = value.at(key);
        } else {
            for (String name : key.split("\\.", -1)) {
                value = value.isArray() ? value.at("/" + name) : value.path(name);
            }
        }

        if (value.isMissingNode() || value.isNull()) {
            return null;
        }
        return value.isTextual() ? value.textValue() : value.toString();
    }
}
