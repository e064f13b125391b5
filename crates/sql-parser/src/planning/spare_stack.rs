//! Address space that is set aside for the planner's stack.
//!
//! The allocator never unmaps memory. Under `ulimit -v`, one large query can therefore leave too little
//! address space for the planner's stack, and nothing could be planned again until the process restarts. A
//! parked thread holds that space, and exits when a planner thread cannot be started otherwise. Its stack is
//! never touched, so it takes no physical memory.

use std::io;
use std::sync::mpsc::{Sender, channel};
use std::thread::{Builder, JoinHandle};

use parking_lot::Mutex;

#[derive(Default)]
pub struct SpareStack(Mutex<State>);

#[derive(Default)]
struct State {
    /// The size of the stack; `None` until it is reserved.
    bytes: Option<usize>,
    /// The idle thread that holds the spare stack. It exits when the sender is dropped.
    holder: Option<(Sender<()>, JoinHandle<()>)>,
}

impl SpareStack {
    pub const fn new() -> Self {
        Self(Mutex::new(State { bytes: None, holder: None }))
    }

    pub fn reserve(&self, bytes: usize) {
        self.0.lock().bytes = Some(bytes);
        self.replenish();
    }

    /// Reserves the spare stack again after it was released. If that fails, a later call retries.
    pub fn replenish(&self) {
        let mut state = self.0.lock();
        if let (Some(bytes), None) = (state.bytes, &state.holder) {
            let (release, released) = channel();
            let hold = move || while released.recv().is_ok() {};
            let thread = Builder::new().name("planner-spare".into()).stack_size(bytes).spawn(hold);
            state.holder = thread.ok().map(|thread| (release, thread));
        }
    }

    /// Calls `spawn`. If it fails, releases the spare stack and retries once.
    pub fn spawn<T>(&self, mut spawn: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        spawn().or_else(|error| {
            let mut state = self.0.lock();
            let Some((release, thread)) = state.holder.take() else { return Err(error) };
            drop(release);
            // Joining the holder thread unmaps its stack.
            thread.join().map_err(|_| error)?;
            spawn()
        })
    }
}
