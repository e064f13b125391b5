package io.streamkeeper.connectors.paimon;

import org.apache.paimon.data.BinaryRow;

/** A bucket of a partition. Only one writer may have it open. */
final class Bucket {
    final BinaryRow partition;
    final int number;

    Bucket(BinaryRow partition, int number) {
        this.partition = partition;
        this.number = number;
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Bucket
                && number == ((Bucket) other).number && partition.equals(((Bucket) other).partition);
    }

    @Override
    public int hashCode() {
        return 31 * partition.hashCode() + number;
    }
}
