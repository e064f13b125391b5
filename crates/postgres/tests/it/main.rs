//! The server in front of a session of this process, asked by a client that shows what it is sent. The tests of the binary have clusters and real drivers.

mod answers;
mod protocol;
mod support;
