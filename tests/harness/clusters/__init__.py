"""Clusters of the binary under test, each set up for one kind of test."""
