package io.streamkeeper.connectors;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.ByteArrayOutputStream;
import java.util.ArrayList;
import java.util.List;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.types.RowKind;
import org.junit.jupiter.api.Test;

class SplitOutputsTest {
    private final ByteArrayOutputStream sent = new ByteArrayOutputStream();
    private final SplitOutputs outputs =
            new SplitOutputs(new Channel(sent), new BatchWriter(List.of(), new int[0]), false, 0);

    /** The tag and the split of each frame since the last call. */
    private List<String> frames() {
        Input in = new Input(sent.toByteArray());
        sent.reset();
        List<String> frames = new ArrayList<>();
        while (in.buffer.hasRemaining()) {
            frames.add((char) in.buffer.get() + " " + new Input(in.bytes()).text());
        }
        return frames;
    }

    @Test
    void theLastSplitEndsOnlyWhenAnotherIsAdded() {
        outputs.add("a");
        outputs.add("b");
        outputs.createOutputForSplit("a").collect(GenericRowData.of());
        outputs.createOutputForSplit("b").collect(GenericRowData.of());
        outputs.releaseOutputForSplit("a");
        outputs.releaseOutputForSplit("b");
        assertEquals(List.of("B a", "B b", "Z a"), frames());
        outputs.add("c");
        outputs.finish();
        assertEquals(List.of("Z b", "Z c"), frames());
    }

    @Test
    void anInsertOnlySourceMayNotRetract() {
        outputs.collect(GenericRowData.ofKind(RowKind.UPDATE_AFTER));
        assertThrows(IllegalStateException.class, () -> outputs.collect(GenericRowData.ofKind(RowKind.UPDATE_BEFORE)));
        assertThrows(IllegalStateException.class, () -> outputs.collect(GenericRowData.ofKind(RowKind.DELETE)));
    }

    @Test
    void rowsWithoutASplitHaveOneWatermarkPerReader() {
        outputs.add("a");
        outputs.collect(GenericRowData.of());
        outputs.add("b");
        outputs.finish();
        assertEquals(List.of("A $reader-0", "Z a", "B $reader-0", "Z b", "Z $reader-0"), frames());
    }
}
