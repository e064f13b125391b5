//! Tests the server over an in-process session, with a minimal client that records its responses. The
//! binary's tests cover clusters and real drivers.

mod answers;
mod protocol;
mod support;
mod units;
