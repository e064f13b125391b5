"""Mutations in the ZooKeeper relay. test_mutations.py runs this script."""

from mutate import main

# name, file, text, text in its place
MUTATIONS = [
    ("whoever finds the relay's port is let through", "relay.rs", "scheme == SCHEME && same)", "scheme == SCHEME && (same || true))"),
    ("the relay takes the token under any scheme", "relay.rs", "op == op::AUTH && scheme == SCHEME && same", "op == op::AUTH && !scheme.is_empty() && same"),
]

main("crates/zookeeper/src", MUTATIONS, ["-p", "streamkeeper-zookeeper", "--lib", "--test", "it"])
