"""Other implementations that tests run beside the binary: Flink, its JARs, table readers and PostgreSQL clients."""
