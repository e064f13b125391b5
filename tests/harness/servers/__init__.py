"""Third-party servers and mocks, each on 127.0.0.1 with its own directory."""
