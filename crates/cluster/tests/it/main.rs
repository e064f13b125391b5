//! Integration tests that run a whole cluster in one process, connected over loopback.
mod jobs;
mod rest;
