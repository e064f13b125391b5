//! Integration tests of the keeper, through its public API.

mod disk_full;
// The driver is shared with the `durability` example.
#[path = "../../examples/durability/driver/mod.rs"]
mod driver;
mod durability;
mod half_closed;
mod half_open;
mod hostile;
mod hostile_frames;
mod https;
mod limits;
mod port;
mod power_loss;
mod server;
mod storage;
mod storage_recovery;
