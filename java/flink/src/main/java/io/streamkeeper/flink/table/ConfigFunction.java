package io.streamkeeper.flink.table;

import java.io.IOException;

/** {@code CONFIG('doc', 'key')}: the value at a key of a configuration document, or NULL. */
public final class ConfigFunction extends DocumentFunction {
    private static final long serialVersionUID = 1;

    public String eval(String document, String key) throws IOException {
        return key == null ? null : current().get(key);
    }

    @Override
    DocumentFunction newInstance() {
        return new ConfigFunction();
    }
}
