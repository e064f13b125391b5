//! Splits large keyed state into parts that can be read independently.
//!
//! Invariant: a key group is in exactly one part, so a subtask that needs only some key groups reads little
//! else.

use super::entry::StateKind;
use super::state::StateSegment;

/// Keyed state larger than this is written in parts that can be read individually.
pub(crate) const PART_BYTES: usize = 4 << 20;

/// Splits keyed state into key-group ranges of about [`PART_BYTES`]. The frames of a key group stay together
/// and in order.
pub(crate) fn split(mut segment: StateSegment) -> Vec<StateSegment> {
    let bytes: usize = segment.frames.iter().map(|(_, bytes)| bytes.len()).sum();
    if segment.kind != StateKind::Keyed || bytes <= PART_BYTES {
        return vec![segment];
    }

    let mut frames = std::mem::take(&mut segment.frames);
    let rows = std::mem::take(&mut segment.rows);
    frames.sort_by_key(|(key_group, _)| *key_group);

    let mut parts = Vec::new();
    let mut bytes = 0;
    let mut part = segment.clone();
    for (key_group, frame) in frames {
        if bytes >= PART_BYTES && part.frames.last().is_some_and(|(last, _)| *last != key_group) {
            parts.push(std::mem::replace(&mut part, segment.clone()));
            bytes = 0;
        }
        bytes += frame.len();
        part.rows.extend(rows.get(&key_group).map(|rows| (key_group, *rows)));
        part.frames.push((key_group, frame));
    }
    parts.push(part);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(groups: &[u16], bytes: usize) -> StateSegment {
        StateSegment {
            uid: "op".into(),
            name: "rows".into(),
            kind: StateKind::Keyed,
            fingerprint: "f".into(),
            frames: groups
                .iter()
                .enumerate()
                .map(|(i, group)| (*group, vec![i as u8; bytes].into()))
                .collect(),
            rows: groups.iter().map(|group| (*group, u64::from(*group) * 10)).collect(),
            layer: 0,
            stored: None,
            files: Vec::new(),
            file_entry: None,
        }
    }

    #[test]
    fn large_state_is_split_into_parts_at_key_group_boundaries() {
        let parts = split(segment(&[3, 1, 2, 1, 3], PART_BYTES / 2));
        let rows: Vec<u64> = parts.iter().map(|part| part.rows.values().sum()).collect();
        assert_eq!(rows, [10, 50]);
        let groups: Vec<Vec<u16>> =
            parts.into_iter().map(|part| part.frames.into_iter().map(|(group, _)| group).collect()).collect();
        assert_eq!(groups, [vec![1, 1], vec![2, 3, 3]]);
        let frames = |segment: StateSegment| segment.frames;
        let parts: Vec<_> = split(segment(&[1, 0, 1], PART_BYTES)).into_iter().flat_map(frames).collect();
        let order: Vec<(u16, u8)> = parts.iter().map(|(group, bytes)| (*group, bytes[0])).collect();
        assert_eq!(order, [(0, 1), (1, 0), (1, 2)], "the frames of a key group stay in order");
        assert_eq!(split(segment(&[2, 1], 10))[0].frames.len(), 2, "small state is not split");
    }
}
