//! The wire encoding of control elements: watermarks, barriers and status markers.
//!
//! A barrier's configuration is written only if it differs from that of the channel's previous barrier, so
//! control elements must be decoded in order, with none missing.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::error::{OperatorError, OperatorResult};
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::data::element::{Barrier, BarrierKind, Control};
use crate::data::live_config::ConfigSnapshot;
use crate::data::transaction_marker::TransactionMarker;

#[derive(Serialize, Deserialize)]
enum WireControl<'a> {
    Watermark(Timestamp),
    Barrier {
        checkpoint: CheckpointId,
        kind: BarrierKind,
        /// The configuration as JSON, or `None` if it is unchanged since the previous barrier.
        config: Option<&'a [u8]>,
        savepoint: Option<&'a str>,
        builds_on: Option<CheckpointId>,
    },
    Idle,
    Active,
    End,
    Marker(TransactionMarker),
}

/// Encodes or decodes the control elements of one channel.
#[derive(Default)]
pub(crate) struct ControlCodec {
    config: Arc<ConfigSnapshot>,
}

impl ControlCodec {
    pub(crate) fn encode(&mut self, control: &Control) -> OperatorResult<Vec<u8>> {
        let fail =
            |e: &dyn std::fmt::Display| OperatorError::fatal(format!("cannot encode a control element: {e}"));
        let json;
        let wire = match control {
            Control::Watermark(watermark) => WireControl::Watermark(*watermark),
            Control::Barrier(Barrier { checkpoint, kind, config, savepoint, builds_on }) => {
                let is_unchanged = Arc::ptr_eq(config, &self.config) || *config == self.config;
                let config = if is_unchanged {
                    None
                } else {
                    self.config = config.clone();
                    json = serde_json::to_vec(&**config).map_err(|e| fail(&e))?;
                    Some(json.as_slice())
                };
                let savepoint = savepoint.as_deref();
                WireControl::Barrier {
                    checkpoint: *checkpoint,
                    kind: *kind,
                    config,
                    savepoint,
                    builds_on: *builds_on,
                }
            }
            Control::Marker(marker) => WireControl::Marker(*marker),
            Control::Idle => WireControl::Idle,
            Control::Active => WireControl::Active,
            Control::End => WireControl::End,
        };
        postcard::to_vec(&wire).map_err(|e| fail(&e))
    }

    pub(crate) fn decode(&mut self, bytes: &[u8]) -> OperatorResult<Control> {
        let fail = |e: &dyn std::fmt::Display| OperatorError::fatal(format!("corrupt control element: {e}"));
        let (wire, rest) = postcard::take_from_bytes(bytes).map_err(|e| fail(&e))?;
        if !rest.is_empty() {
            return Err(fail(&format_args!("{} trailing bytes", rest.len())));
        }
        Ok(match wire {
            WireControl::Watermark(watermark) => Control::Watermark(watermark),
            WireControl::Barrier { checkpoint, kind, config, savepoint, builds_on } => {
                if let Some(json) = config {
                    self.config = Arc::new(serde_json::from_slice(json).map_err(|e| fail(&e))?);
                }
                let savepoint = savepoint.map(str::to_owned);
                let config = self.config.clone();
                Control::Barrier(Barrier { checkpoint, kind, config, savepoint, builds_on })
            }
            WireControl::Marker(marker) => Control::Marker(marker),
            WireControl::Idle => Control::Idle,
            WireControl::Active => Control::Active,
            WireControl::End => Control::End,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::data::live_config::ConfigDocument;

    fn barrier(checkpoint: CheckpointId, config: &Arc<ConfigSnapshot>) -> Control {
        Control::Barrier(Barrier {
            checkpoint,
            kind: BarrierKind::Reconfigure,
            config: config.clone(),
            savepoint: None,
            builds_on: Some(checkpoint - 1),
        })
    }

    #[test]
    fn controls_round_trip_and_config_is_sent_only_on_change() {
        let document = ConfigDocument { revision: 3, data: json!({"x": [1.5, null, "t".repeat(1000)]}) };
        let config = Arc::new(ConfigSnapshot::from_iter([("rules".to_owned(), document)]));
        let none = Arc::new(ConfigSnapshot::default());
        let controls = [
            Control::Watermark(-7),
            barrier(1, &none),
            barrier(2, &config),
            Control::Idle,
            Control::Active,
            barrier(3, &Arc::new((*config).clone())),
            Control::Marker(TransactionMarker::Boundary(u64::MAX)),
            Control::Marker(TransactionMarker::Torn(4)),
            barrier(4, &none),
            Control::End,
        ];

        let mut encoder = ControlCodec::default();
        let mut decoder = ControlCodec::default();
        let frames: Vec<Vec<u8>> = controls.iter().map(|c| encoder.encode(c).expect("encoded")).collect();
        assert!(frames[2].len() > 1000);
        assert!(frames.iter().enumerate().all(|(i, frame)| i == 2 || frame.len() < 16), "{frames:?}");

        for (control, frame) in controls.iter().zip(&frames) {
            let decoded = decoder.decode(frame).expect("decoded");
            assert_eq!(format!("{decoded:?}"), format!("{control:?}"));
        }
    }

    #[test]
    fn controls_keep_their_encoding_within_a_protocol_version() {
        let controls = [
            Control::Watermark(3),
            barrier(9, &Arc::default()),
            Control::Idle,
            Control::Active,
            Control::End,
            Control::Marker(TransactionMarker::Skipped(7)),
        ];
        let frames = controls.map(|control| ControlCodec::default().encode(&control).expect("encoded"));
        assert_eq!(frames, [vec![0, 6], vec![1, 9, 1, 0, 0, 1, 8], vec![2], vec![3], vec![4], vec![5, 1, 7]]);
    }

    #[test]
    fn corrupt_control_elements_are_rejected() {
        let config = Arc::new(ConfigSnapshot::from_iter([(
            "a".to_owned(),
            ConfigDocument { revision: 1, data: json!(1) },
        )]));
        let frame = ControlCodec::default().encode(&barrier(9, &config)).expect("encoded");
        for length in 0..frame.len() {
            assert!(ControlCodec::default().decode(&frame[..length]).is_err(), "truncated to {length} bytes");
        }
        assert!(ControlCodec::default().decode(&[&frame[..], &[0]].concat()).is_err());
        assert!(ControlCodec::default().decode(&[6]).is_err());
    }
}
