//! The JSON form of a manifest's state entries, in which `layer` and `keys` encode the [`EntryContent`].

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::entry::{DeltaPosition, EntryContent, StateEntry, StateKind};

/// The `layer` that marks a shared file, whose attributes are in `keys`.
const FILE_LAYER: u64 = u64::MAX;

#[derive(Serialize, Deserialize)]
struct StoredEntry {
    uid: String,
    name: String,
    kind: StateKind,
    fingerprint: String,
    key_groups: (u16, u16),
    object: String,
    offset: u64,
    length: u64,
    crc32: u32,
    #[serde(default)]
    rows: Option<u64>,
    #[serde(default)]
    layer: u64,
    #[serde(default)]
    keys: Vec<u64>,
}

impl From<StateEntry> for StoredEntry {
    fn from(entry: StateEntry) -> Self {
        let StateEntry {
            uid,
            name,
            kind,
            fingerprint,
            key_groups,
            object,
            offset,
            length,
            crc32,
            rows,
            content,
        } = entry;
        let (layer, keys) = match content {
            EntryContent::Frames => (0, Vec::new()),
            EntryContent::File { attributes } => (FILE_LAYER, attributes),
            EntryContent::LegacyFrames(link) => {
                (link.layer, link.key_columns.iter().map(|column| *column as u64).collect())
            }
        };
        Self { uid, name, kind, fingerprint, key_groups, object, offset, length, crc32, rows, layer, keys }
    }
}

impl From<StoredEntry> for StateEntry {
    fn from(entry: StoredEntry) -> Self {
        let StoredEntry {
            uid,
            name,
            kind,
            fingerprint,
            key_groups,
            object,
            offset,
            length,
            crc32,
            rows,
            layer,
            keys,
        } = entry;
        let content = match layer {
            0 if keys.is_empty() => EntryContent::Frames,
            FILE_LAYER => EntryContent::File { attributes: keys },
            layer => {
                let key_columns = keys.iter().map(|column| *column as usize).collect();
                EntryContent::LegacyFrames(DeltaPosition { layer, key_columns })
            }
        };
        Self { uid, name, kind, fingerprint, key_groups, object, offset, length, crc32, rows, content }
    }
}

pub(super) fn serialize<S: Serializer>(entries: &[StateEntry], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(entries.iter().cloned().map(StoredEntry::from))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<StateEntry>, D::Error> {
    let entries = Vec::<StoredEntry>::deserialize(deserializer)?;
    Ok(entries.into_iter().map(StateEntry::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_content_keeps_its_stored_form() {
        let link = |layer, key_columns| EntryContent::LegacyFrames(DeltaPosition { layer, key_columns });
        let cases = [
            (r#""layer":0,"keys":[]"#, EntryContent::Frames),
            (r#""layer":18446744073709551615,"keys":[2,9]"#, EntryContent::File { attributes: vec![2, 9] }),
            (r#""layer":0,"keys":[1]"#, link(0, vec![1])),
            (r#""layer":7,"keys":[]"#, link(7, Vec::new())),
        ];
        let location =
            r#""key_groups":[0,3],"object":"chk-7/state-w","offset":1,"length":2,"crc32":3,"rows":4"#;
        for (stored, content) in cases {
            let json =
                format!(r#"{{"uid":"op","name":"n","kind":"keyed","fingerprint":"f",{location},{stored}}}"#);
            let entry = StateEntry::from(serde_json::from_str::<StoredEntry>(&json).unwrap());
            assert_eq!(entry.content, content);
            assert_eq!(serde_json::to_string(&StoredEntry::from(entry)).unwrap(), json);
        }
    }
}
