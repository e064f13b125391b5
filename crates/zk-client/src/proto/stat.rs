//! A znode's metadata.

use crate::jute::{Reader, Result, Write};

/// A znode's metadata as clients see it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Stat {
    /// Transaction that created the znode.
    pub czxid: i64,
    /// Transaction that last set its data.
    pub mzxid: i64,
    /// Creation time, ms since 1970.
    pub ctime: i64,
    /// Time of the last `setData`, ms since 1970.
    pub mtime: i64,
    /// The number of data changes.
    pub version: i32,
    /// Number of changes of the children.
    pub cversion: i32,
    /// The number of ACL changes.
    pub aversion: i32,
    /// The owning session of an ephemeral, else 0.
    pub ephemeral_owner: i64,
    pub data_length: i32,
    pub num_children: i32,
    /// Transaction that last changed the children.
    pub pzxid: i64,
}

impl Stat {
    /// Reads a stat.
    #[inline]
    pub fn read(reader: &mut Reader) -> Result<Stat> {
        Ok(Stat {
            czxid: reader.long()?,
            mzxid: reader.long()?,
            ctime: reader.long()?,
            mtime: reader.long()?,
            version: reader.int()?,
            cversion: reader.int()?,
            aversion: reader.int()?,
            ephemeral_owner: reader.long()?,
            data_length: reader.int()?,
            num_children: reader.int()?,
            pzxid: reader.long()?,
        })
    }

    /// Writes a stat.
    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        out.long(self.czxid);
        out.long(self.mzxid);
        out.long(self.ctime);
        out.long(self.mtime);
        out.int(self.version);
        out.int(self.cversion);
        out.int(self.aversion);
        out.long(self.ephemeral_owner);
        out.int(self.data_length);
        out.int(self.num_children);
        out.long(self.pzxid);
    }
}

/// A znode's metadata in the form that transactions and snapshots store. It is packed, because it dominates a
/// znode's memory use.
#[repr(C, packed(4))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct StatPersisted {
    /// Transaction that created the znode.
    pub czxid: i64,
    /// Transaction that last set its data.
    pub mzxid: i64,
    /// Creation time, ms since 1970.
    pub ctime: i64,
    /// Time of the last `setData`, ms since 1970.
    pub mtime: i64,
    /// The number of data changes.
    pub version: i32,
    /// The number of children ever created. Clients see the number of child changes instead, which is twice
    /// this minus the current number of children.
    pub cversion: i32,
    /// The number of ACL changes.
    pub aversion: i32,
    /// The owning session's id for an ephemeral znode, a special value for a TTL or container znode, and
    /// otherwise 0.
    pub ephemeral_owner: i64,
    /// Transaction that last changed the children.
    pub pzxid: i64,
}

impl StatPersisted {
    /// Bytes of an encoded stat.
    pub const ENCODED_BYTES: usize = 60;

    /// Reads a stat.
    #[inline]
    pub fn read(reader: &mut Reader) -> Result<Self> {
        Ok(StatPersisted {
            czxid: reader.long()?,
            mzxid: reader.long()?,
            ctime: reader.long()?,
            mtime: reader.long()?,
            version: reader.int()?,
            cversion: reader.int()?,
            aversion: reader.int()?,
            ephemeral_owner: reader.long()?,
            pzxid: reader.long()?,
        })
    }

    /// Writes a stat.
    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        out.long(self.czxid);
        out.long(self.mzxid);
        out.long(self.ctime);
        out.long(self.mtime);
        out.int(self.version);
        out.int(self.cversion);
        out.int(self.aversion);
        out.long(self.ephemeral_owner);
        out.long(self.pzxid);
    }
}
