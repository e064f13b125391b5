package io.streamkeeper.connectors;

import java.io.IOException;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.TreeMap;
import org.apache.flink.api.common.ExecutionConfig;
import org.apache.flink.api.common.state.KeyedStateStore;
import org.apache.flink.api.common.state.ListState;
import org.apache.flink.api.common.state.ListStateDescriptor;
import org.apache.flink.api.common.state.OperatorStateStore;
import org.apache.flink.api.common.typeutils.TypeSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.apache.flink.runtime.state.FunctionInitializationContext;

/** The operator state of a legacy function: named lists, which a restore splits among subtasks or unites. */
final class OperatorLists implements FunctionInitializationContext {
    private final TaskContext context;
    /** The serialized items by list name, for each subtask of the restored checkpoint. */
    private final Map<Integer, Map<String, List<byte[]>>> restored = new TreeMap<>();
    private final Map<String, StoredList<?>> lists = new LinkedHashMap<>();

    OperatorLists(TaskContext context, Map<Integer, byte[]> states) {
        this.context = context;
        states.forEach((subtask, state) -> {
            Map<String, List<byte[]>> named = restored.computeIfAbsent(subtask, key -> new HashMap<>());
            new Input(state).list(list -> named.put(list.text(), list.list(Input::bytes)));
        });
    }

    boolean isEmpty() {
        return lists.isEmpty();
    }

    byte[] encode() throws IOException {
        Output out = new Output().count(lists.size());
        for (Map.Entry<String, StoredList<?>> list : lists.entrySet()) {
            out.text(list.getKey()).list(list.getValue().encode());
        }
        return out.toArray();
    }

    private <T> StoredList<?> list(ListStateDescriptor<T> descriptor, boolean isUnion) throws IOException {
        String name = descriptor.getName();
        if (!lists.containsKey(name)) {
            descriptor.initializeSerializerUnlessSet(new ExecutionConfig());
            StoredList<T> list = new StoredList<>(descriptor.getElementSerializer());
            for (Map.Entry<Integer, Map<String, List<byte[]>>> subtask : restored.entrySet()) {
                if (isUnion || context.inherits(subtask.getKey())) {
                    list.restore(subtask.getValue().getOrDefault(name, List.of()));
                }
            }
            lists.put(name, list);
        }
        return lists.get(name);
    }

    @Override
    public OptionalLong getRestoredCheckpointId() {
        return context.getRestoredCheckpointId();
    }

    /** A proxy, because the interface has other methods in each version of Flink. */
    @Override
    public OperatorStateStore getOperatorStateStore() {
        Class<?>[] interfaces = {OperatorStateStore.class};
        return (OperatorStateStore) Proxy.newProxyInstance(getClass().getClassLoader(), interfaces, (self, m, args) -> {
            if (args != null && args[0] instanceof ListStateDescriptor) {
                return list((ListStateDescriptor<?>) args[0], m.getName().equals("getUnionListState"));
            }
            throw Errors.needsRuntime("its function calls OperatorStateStore." + m.getName());
        });
    }

    @Override
    public KeyedStateStore getKeyedStateStore() {
        throw Errors.needsRuntime("its function has keyed state");
    }

    private static final class StoredList<T> implements ListState<T> {
        private static final int INITIAL_ITEM_BYTES = 64;

        private final TypeSerializer<T> serializer;
        private List<T> items = new ArrayList<>();

        StoredList(TypeSerializer<T> serializer) {
            this.serializer = serializer;
        }

        void restore(List<byte[]> encoded) throws IOException {
            for (byte[] item : encoded) {
                items.add(serializer.deserialize(new DataInputDeserializer(item)));
            }
        }

        List<byte[]> encode() throws IOException {
            List<byte[]> encoded = new ArrayList<>();
            for (T item : items) {
                DataOutputSerializer out = new DataOutputSerializer(INITIAL_ITEM_BYTES);
                serializer.serialize(item, out);
                encoded.add(out.getCopyOfBuffer());
            }
            return encoded;
        }

        @Override
        public Iterable<T> get() {
            return items;
        }

        @Override
        public void add(T item) {
            items.add(item);
        }

        @Override
        public void addAll(List<T> more) {
            items.addAll(more);
        }

        @Override
        public void update(List<T> replacement) {
            items = new ArrayList<>(replacement);
        }

        @Override
        public void clear() {
            items = new ArrayList<>();
        }
    }
}
