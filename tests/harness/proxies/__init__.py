"""Proxies between the binary and a server, which delay, lose, count or rewrite the traffic."""
