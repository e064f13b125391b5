package io.streamkeeper.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.List;
import org.junit.jupiter.api.Test;

class ConfigDocumentTest {
    private static ConfigDocument parse(String text) throws IOException {
        return ConfigDocument.parse(text.replace('\'', '"').getBytes(StandardCharsets.UTF_8));
    }

    @Test
    void keysAreDottedPathsOrPointers() throws IOException {
        ConfigDocument document = parse("{'v':1,'revision':7,'data':{'hosts':['a',{'n':1}],'a.b':true,'no':null}}");
        assertEquals(7, document.revision());
        assertEquals("a", document.get("hosts.0"));
        assertEquals("{\"n\":1}", document.get("hosts.1"));
        assertEquals("1", document.get("/hosts/1/n"));
        assertEquals("true", document.get("/a.b"));
        for (String key : List.of("a.b", "no", "hosts.2", "hosts.x", "")) {
            assertNull(document.get(key), key);
        }
        assertNull(parse("{'v':1,'revision':8,'data':{'$deleted':true}}").get("$deleted"));
    }

    @Test
    void otherContentIsRejected() {
        for (String text : List.of("", "x", "{'v':2,'revision':1,'data':{}}", "{'v':1,'revision':1,'data':3}")) {
            assertThrows(IOException.class, () -> parse(text), text);
        }
    }

    @Test
    void namesResolveAsInStreamkeeper() {
        assertEquals("shared/rules", LiveConfig.scope("rules", null));
        assertEquals("shared/rules", LiveConfig.scope("shared/rules", null));
        assertEquals("job/etl", LiveConfig.scope("job", "etl"));
        assertEquals("cluster", LiveConfig.scope("cluster", null));
        assertThrows(IllegalArgumentException.class, () -> LiveConfig.scope("job", null));
        assertThrows(IllegalArgumentException.class, () -> LiveConfig.scope("a/b", null));
    }
}
