"""Shared code of the system tests: the pytest plugin, fixtures, installers, servers and clients."""
