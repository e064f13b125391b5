package io.streamkeeper.connectors.paimon;

import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.paimon.CoreOptions;
import org.apache.paimon.memory.MemoryOwner;
import org.apache.paimon.memory.MemoryPoolFactory;
import org.apache.paimon.memory.MemorySegment;
import org.apache.paimon.memory.MemorySegmentPool;

/**
 * The memory of one {@link BucketWriter}. Unlike Paimon's pool, it retains no free pages, and all tables of the JVM
 * have the budget of one.
 *
 * <p>A thread can flush only its own writers. It does so while the JVM exceeds the budget and the thread its share,
 * so the total stays within about twice the budget.
 */
final class WriteBuffer implements MemorySegmentPool {
    private static final AtomicLong TOTAL_BYTES = new AtomicLong();
    private static final AtomicInteger THREAD_COUNT = new AtomicInteger();
    private static final ThreadLocal<Set<WriteBuffer>> THREAD_BUFFERS = ThreadLocal.withInitial(() -> {
        THREAD_COUNT.incrementAndGet();
        return new HashSet<>();
    });

    final MemoryPoolFactory factory;
    private final int pageBytes;
    private final int maxPages;
    private final long budgetBytes;
    private int usedPages;

    WriteBuffer(CoreOptions options, int writerCount) {
        pageBytes = options.pageSize();
        maxPages = (int) (options.writeBufferSize() / pageBytes);
        budgetBytes = options.writeBufferSize() * writerCount;
        factory = new MemoryPoolFactory(this);
    }

    /** Flushes this thread's largest buckets, of any table. It must not be called during a write. */
    void enforceBudget() throws Exception {
        Set<WriteBuffer> buffers = THREAD_BUFFERS.get();
        buffers.add(this);
        if (!exceedsBudget(buffers)) {
            return;
        }

        List<MemoryOwner> buckets = new ArrayList<>();
        buffers.forEach(buffer -> buffer.factory.memoryOwners().forEach(buckets::add));
        buckets.removeIf(bucket -> bucket.memoryOccupancy() == 0);
        buckets.sort(Comparator.comparingLong(MemoryOwner::memoryOccupancy).reversed());
        for (int i = 0; i < buckets.size() && exceedsBudget(buffers); i++) {
            buckets.get(i).flushMemory();
        }
    }

    private boolean exceedsBudget(Set<WriteBuffer> buffers) {
        if (TOTAL_BYTES.get() <= budgetBytes) {
            return false;
        }
        long threadBytes = buffers.stream().mapToLong(buffer -> (long) buffer.usedPages * buffer.pageBytes).sum();
        return threadBytes > budgetBytes / THREAD_COUNT.get();
    }

    @Override
    public int pageSize() {
        return pageBytes;
    }

    @Override
    public int freePages() {
        return maxPages - usedPages;
    }

    @Override
    public MemorySegment nextSegment() {
        if (usedPages >= maxPages) {
            return null;
        }
        addPages(1);
        return MemorySegment.allocateHeapMemory(pageBytes);
    }

    @Override
    public void returnAll(List<MemorySegment> pages) {
        addPages(-pages.size());
    }

    private void addPages(int count) {
        usedPages += count;
        TOTAL_BYTES.addAndGet((long) count * pageBytes);
    }

    void close() {
        THREAD_BUFFERS.get().remove(this);
        addPages(-usedPages);
    }
}
