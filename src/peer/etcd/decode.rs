//! Decodes etcd's Raft messages with bounded memory.
//!
//! An empty entry takes two bytes on the wire and 56 in memory. So repeated fields are counted before anything is
//! allocated for them.

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};

use super::limits::{ENTRIES_MAX, SNAPSHOT_METADATA_BYTES_MAX};
use super::stream::Malformed;
use crate::etcd::messages::RaftMessage;

/// The protobuf field number of `entries` in etcd's `raftpb.Message`.
const ENTRIES: u32 = 7;
const SNAPSHOT: u32 = 9;
const METADATA: u32 = 2;

pub fn raft_message(bytes: Bytes) -> Result<RaftMessage, Malformed> {
    let (mut entries, mut metadata_bytes) = (0, 0);
    each_field(&bytes, |number, mut value| {
        entries += usize::from(number == ENTRIES);
        if number == SNAPSHOT {
            // Skip the length prefix, to reach the fields of the nested message.
            decode_varint(&mut value).map_err(|_| Malformed)?;
            each_field(value, |number, value| {
                // Protobuf merges a message field that occurs twice, so the limit applies to the sum.
                metadata_bytes += if number == METADATA { value.len() } else { 0 };
                Ok(())
            })?;
        }
        let is_allowed = entries <= ENTRIES_MAX && metadata_bytes <= SNAPSHOT_METADATA_BYTES_MAX;
        if is_allowed { Ok(()) } else { Err(Malformed) }
    })?;
    RaftMessage::decode(bytes).map_err(|_| Malformed)
}

/// Calls `visit` for each field of a protobuf message, with the field number and the still encoded value, including any
/// length prefix.
fn each_field(
    mut rest: &[u8],
    mut visit: impl FnMut(u32, &[u8]) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    while !rest.is_empty() {
        let (number, kind) = decode_key(&mut rest).map_err(|_| Malformed)?;
        let value = rest;
        skip_field(kind, number, &mut rest, DecodeContext::default()).map_err(|_| Malformed)?;
        visit(number, &value[..value.len() - rest.len()])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::messages::Snapshot;

    #[test]
    fn raft_message_with_too_many_entries_or_voters_is_rejected() {
        let entries = |count| raft_message([0x3a, 0].repeat(count).into());
        assert_eq!(entries(ENTRIES_MAX).unwrap().entries.len(), ENTRIES_MAX);
        assert!(entries(ENTRIES_MAX + 1).is_err());

        let with_voters = |count| {
            let mut snapshot = Snapshot { data: Some(vec![0; 1 << 20]), ..Default::default() };
            snapshot.metadata.conf_state.voters = vec![1; count];
            RaftMessage { snapshot: Some(snapshot), ..Default::default() }.encode_to_vec()
        };
        assert!(raft_message(with_voters(64).into()).is_ok());
        assert!(raft_message(with_voters(SNAPSHOT_METADATA_BYTES_MAX).into()).is_err());
        // Protobuf merges repeated occurrences of a message field.
        let part = with_voters(SNAPSHOT_METADATA_BYTES_MAX / 4);
        assert!(raft_message(part.repeat(3).into()).is_err());
    }
}
