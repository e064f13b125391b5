package io.streamkeeper.flink.table;

import java.io.IOException;

/** {@code CONFIG_REVISION('doc')}: the revision of a configuration document, or NULL before the first. */
public final class ConfigRevisionFunction extends DocumentFunction {
    private static final long serialVersionUID = 1;

    public Long eval(String document) throws IOException {
        long revision = current().revision();
        return revision == 0 ? null : revision;
    }

    @Override
    DocumentFunction newInstance() {
        return new ConfigRevisionFunction();
    }
}
