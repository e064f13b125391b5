//! The typed ends of a channel to another process. Batches are encoded and decoded on the task's own thread.

use std::sync::Arc;

use arrow::buffer::Buffer;

use super::control::ControlCodec;
use super::{FrameKind, FrameReceiver, FrameSender};
use crate::base::error::{OperatorError, OperatorResult};
use crate::data::batch::{Batch, BatchCodec};
use crate::data::element::Element;
use crate::transport::channel::{Receiver, Sender};

/// A larger batch is split before it is sent, so that no frame is much larger than this.
const MAX_BATCH_BYTES: usize = 32 << 20;

pub(crate) struct RemoteSender<B: Batch> {
    frames: Box<dyn FrameSender>,
    batches: B::Codec,
    controls: ControlCodec,
}

impl<B: Batch> RemoteSender<B> {
    pub(crate) fn new(frames: Box<dyn FrameSender>) -> Self {
        Self { frames, batches: B::Codec::default(), controls: ControlCodec::default() }
    }

    fn send_batch(&mut self, batch: B) -> OperatorResult<()> {
        let mut parts = Vec::new();
        self.batches.encode(batch, &mut parts)?;
        self.frames.send(FrameKind::Data, parts)
    }
}

impl<B: Batch> Sender<B> for RemoteSender<B> {
    fn send(&mut self, element: Element<B>) -> OperatorResult<()> {
        match element {
            Element::Batch(batch) => {
                let rows = batch.num_rows();
                let bytes = batch.num_bytes();
                let pieces = bytes.div_ceil(MAX_BATCH_BYTES).clamp(1, rows.max(1));
                if pieces == 1 {
                    return self.send_batch(batch);
                }
                let rows_per_piece = rows.div_ceil(pieces);
                (0..rows)
                    .step_by(rows_per_piece)
                    .try_for_each(|row| self.send_batch(batch.slice(row, rows_per_piece.min(rows - row))))
            }
            Element::Control(control) => {
                let bytes = self.controls.encode(&control)?;
                self.frames.send(FrameKind::Control, vec![Buffer::from_vec(bytes)])
            }
        }
    }

    fn has_room(&self) -> bool {
        self.frames.has_room()
    }

    fn block_until_empty(&mut self) {
        self.frames.block_until_empty();
    }

    fn check_connection(&self) -> OperatorResult<()> {
        self.frames.check_connection()
    }
}

pub(crate) struct RemoteReceiver<B: Batch> {
    frames: Box<dyn FrameReceiver>,
    batches: B::Codec,
    controls: ControlCodec,
    /// Address of the producer's process.
    producer_address: Arc<str>,
}

impl<B: Batch> RemoteReceiver<B> {
    pub(crate) fn new(frames: Box<dyn FrameReceiver>, from: Arc<str>) -> Self {
        Self {
            frames,
            batches: B::Codec::default(),
            controls: ControlCodec::default(),
            producer_address: from,
        }
    }
}

impl<B: Batch> Receiver<B> for RemoteReceiver<B> {
    fn receive(&mut self) -> OperatorResult<Option<Element<B>>> {
        let Some((kind, frame)) = self.frames.receive()? else { return Ok(None) };
        let element = match kind {
            FrameKind::Data => self.batches.decode(frame).map(Element::Batch),
            FrameKind::Control => self.controls.decode(&frame).map(Element::Control),
        };
        // Report a decoding error as recoverable, because corruption in transit is transient.
        element.map(Some).map_err(|e| {
            OperatorError::recoverable(format!(
                "cannot decode data from the process at {}: {e}",
                self.producer_address
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::batch::Records;

    struct ScriptedFrames(Vec<(FrameKind, Buffer)>);

    impl FrameReceiver for ScriptedFrames {
        fn receive(&mut self) -> OperatorResult<Option<(FrameKind, Buffer)>> {
            Ok(self.0.pop())
        }
    }

    #[test]
    fn corrupt_frame_is_a_recoverable_error_that_names_the_peer() {
        for kind in [FrameKind::Data, FrameKind::Control] {
            let frames = ScriptedFrames(vec![(kind, Buffer::from(&[0xff; 9]))]);
            let mut receiver = RemoteReceiver::<Records<u64>>::new(Box::new(frames), "host:1".into());
            let error = receiver.receive().expect_err("the data is corrupt");
            assert!(error.is_recoverable() && error.to_string().contains("host:1"), "{error}");
            assert!(receiver.receive().expect("no further frame arrives").is_none());
        }
    }
}
