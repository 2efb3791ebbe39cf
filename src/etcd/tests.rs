//! Tests of etcd's formats: WAL files with torn and corrupt records, entry conversion, and the v2 store's member list.

use std::collections::BTreeMap;

use prost::Message;

use super::log::{self, Damage, Reader, Writer};
use super::messages::{self, Record, SnapFile, Snapshot, SnapshotMetadata};
use super::{entries, members};
use crate::membership::{Change, Cluster, Member, ProposedChange};
use crate::proto::etcdserverpb::{InternalRaftRequest, PutRequest};
use crate::raft::EntryKind;

const SECTOR: usize = 512;

/// Builds an etcd WAL file with records of many lengths, some longer than a disk sector. Returns the file's bytes and
/// the payload of each record.
fn written() -> (Vec<u8>, Vec<Vec<u8>>) {
    let (mut file, mut payloads) = (Vec::new(), Vec::new());
    let mut log = Writer::begin(&mut file);
    for index in 1..60_u64 {
        let data = vec![index as u8; (index * 31 % 1_700) as usize];
        let entry = messages::Entry { kind: 0, term: 3, index, data: Some(data.into()) };
        payloads.push(entry.encode_to_vec());
        log.record(&mut file, log::ENTRY, &entry);
    }
    (file, payloads)
}

fn read(file: &[u8], is_newest: bool) -> (Vec<Vec<u8>>, Result<(), Damage>) {
    let mut found = Vec::new();
    let done = Reader::default().file(file, is_newest, &mut |offset, record| {
        assert_eq!(log::record_at(file, offset).as_ref(), Some(&record));
        // The checksum does not cover the kind.
        if record.kind != log::ENTRY {
            return Err("a record of another kind");
        }
        found.push(record.data.unwrap_or_default());
        Ok(())
    });
    (found, done)
}

#[test]
fn newest_wal_file_is_read_up_to_the_torn_record() {
    let (file, payloads) = written();
    assert_eq!(read(&file, false), (payloads.clone(), Ok(())));
    // etcd allocates files in advance.
    let allocated = [file.clone(), vec![0; 3 * SECTOR]].concat();
    assert_eq!(read(&allocated, false), (payloads.clone(), Ok(())));
    let mut shorter = 0;
    for lost in (SECTOR..file.len()).step_by(SECTOR) {
        let mut torn = allocated.clone();
        torn[lost..].fill(0);
        let (found, done) = read(&torn, true);
        assert_eq!(done, Ok(()), "sector at {lost}");
        assert_eq!(found, payloads[..found.len()], "sector at {lost}");
        shorter += usize::from(found.len() < payloads.len());
    }
    assert!(shorter > 50);
}

#[test]
fn corrupt_wal_file_never_yields_a_wrong_record() {
    let (file, payloads) = written();
    let mut refused = 0;
    for at in (0..file.len()).step_by(13) {
        let mut changed = file.clone();
        changed[at] ^= 0x24;
        let (found, done) = read(&changed, false);
        let agree = found.iter().zip(&payloads).take_while(|(found, written)| found == written);
        assert_eq!(agree.count(), found.len(), "byte {at}");
        refused += usize::from(done.is_err());
    }
    assert!(refused > file.len() / 13 * 9 / 10, "{refused}");
    for length in 0..file.len() {
        let _ = read(&file[..length], length % 2 == 0);
    }
}

#[test]
fn wal_file_must_continue_the_previous_files_checksum() {
    let (first, _) = written();
    let (mut second, mut of_second) = (Vec::new(), Vec::new());
    Writer::begin(&mut of_second).record(&mut second, log::STATE, &messages::HardState::default());
    let second = [of_second, second].concat();
    let mut reader = Reader::default();
    assert_eq!(reader.file(&first, false, &mut |_, _| Ok(())), Ok(()));
    let damage = reader.file(&second, true, &mut |_, _| Ok(())).expect_err("another log");
    assert_eq!(damage.to_string(), "a file does not follow the one before at offset 0");
}

#[test]
fn only_valid_wal_file_names_are_parsed() {
    assert_eq!(log::parse_name("000000000000000a-00000000000f4240.wal"), Some((10, 1_000_000)));
    for name in ["0.tmp", "000000000000000a-00000000000f4240.wal.broken", "a-b.wal", ".wal"] {
        assert_eq!(log::parse_name(name), None, "{name}");
    }
}

fn member(id: u64, is_learner: bool) -> Member {
    let peer_urls = vec![format!("http://10.0.0.{id}:2380")];
    Member { id, peer_urls, is_learner, ..Member::default() }
}

fn old_request(method: &[u8], path: &str, value: &str) -> Vec<u8> {
    let (method, path, value) = (method.to_vec(), path.into(), value.into());
    messages::OldRequest { id: 9, method, path, value }.encode_to_vec()
}

fn normal(data: Vec<u8>) -> messages::Entry {
    messages::Entry { kind: 0, term: 2, index: 8, data: Some(data.into()) }
}

#[test]
fn membership_changes_round_trip_through_etcd_format() {
    let mut cluster = Cluster::restore(1, [member(1, false), member(2, false)]);
    let changes = [
        Change::Add(member(3, true)),
        Change::Promote(3),
        Change::Add(Member { name: "fourth".to_owned(), ..member(4, false) }),
        Change::UpdatePeerUrls { id: 2, peer_urls: vec!["http://elsewhere:2380".to_owned()] },
        Change::Remove(1),
    ];
    for (proposal, change) in (40..).zip(changes) {
        let proposed = ProposedChange { proposal, change };
        let ours = crate::raft::Entry {
            term: crate::raft::Term(5),
            index: crate::raft::LogIndex(proposal),
            kind: EntryKind::ConfChange,
            data: crate::node::change_entry(&cluster, &proposed),
        };
        let theirs = entries::give_back(&ours).expect("etcd knows it");
        assert_eq!((theirs.kind, theirs.index, theirs.term), (1, proposal, 5));
        assert!(entries::is_of_members(&theirs));
        let mut by_etcd = cluster.clone();
        assert_eq!(entries::apply_to_members(&theirs, &mut by_etcd), Ok(None));
        let taken = entries::take_over(&theirs, &mut cluster).expect("readable");
        assert_eq!(entries::give_back(&taken), Ok(theirs));
        assert_eq!((taken.kind, taken.index), (ours.kind, ours.index));
        assert_eq!(by_etcd, cluster);
    }
    assert_eq!(cluster.members().map(|member| member.id).collect::<Vec<_>>(), [2, 3, 4]);
    assert!(cluster.members().all(|member| !member.is_learner) && cluster.is_removed(1));
}

/// Decodes a membership change that adds a member. The change's JSON context is exactly what etcd 3.7 writes.
#[test]
fn member_addition_is_decoded_from_etcd_json() {
    let context = br#"{"id":7,"peerURLs":["http://a:1"],"isLearner":true,"isPromote":false}"#;
    let change =
        messages::ConfChange { id: 3, kind: 3, node_id: 7, context: Some(context.to_vec()) };
    let mut entry = normal(change.encode_to_vec());
    entry.kind = 1;
    let mut cluster = Cluster::restore(1, [member(1, false)]);
    entries::take_over(&entry, &mut cluster).expect("readable");
    let added = cluster.member(7).expect("a member");
    assert!(added.is_learner && added.peer_urls == ["http://a:1"]);
}

#[test]
fn import_keeps_v3_requests_and_converts_v2_requests() {
    let mut cluster = Cluster::restore(1, [member(1, false)]);
    let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let request = InternalRaftRequest { put: Some(put), ..Default::default() }.encode_to_vec();
    let taken = entries::take_over(&normal(request.clone()), &mut cluster).expect("readable");
    assert_eq!(taken.data, request);
    let back = entries::give_back(&taken).expect("etcd knows it");
    assert_eq!(back.data, Some(request.into()));
    let nothing = entries::take_over(&normal(Vec::new()), &mut cluster).expect("readable");
    assert_eq!(entries::give_back(&nothing).map(|entry| entry.data), Ok(None));

    let attributes = r#"{"name":"m1","clientURLs":["http://a:2379"]}"#;
    let told = old_request(b"PUT", "/0/members/1/attributes", attributes);
    // etcd 3.5 wraps the v2 request, older versions do not.
    let wrapped = messages::OldRequest { method: told.clone(), ..Default::default() };
    for data in [told, wrapped.encode_to_vec()] {
        let entry = normal(data);
        assert!(entries::is_of_members(&entry));
        let taken = entries::take_over(&entry, &mut cluster).expect("readable");
        let given = |release| entries::give_back_to(release, &taken).expect("readable").data;
        assert_eq!((given((3, 5)), given((3, 7))), (entry.data.clone(), Some(taken.data.clone())));
        let request = InternalRaftRequest::decode(taken.data).expect("a request of today");
        let set = request.cluster_member_attr_set.expect("attributes");
        assert_eq!(set.member_id, 1);
        assert_eq!(set.member_attributes.map(|told| told.name).as_deref(), Some("m1"));
        let mut members = cluster.clone();
        assert_eq!(entries::apply_to_members(&entry, &mut members), Ok(None));
        assert_eq!(members.member(1).expect("a member").client_urls, ["http://a:2379"]);
    }
    let version = normal(old_request(b"PUT", "/0/version", "3.5.0"));
    assert_eq!(entries::apply_to_members(&version, &mut cluster), Ok(Some("3.5.0".to_owned())));
    let sync = entries::take_over(&normal(old_request(b"SYNC", "", "")), &mut cluster);
    let sync = entries::give_back(&sync.expect("readable"));
    assert_eq!(sync.map(|entry| entry.data), Ok(None), "it changes nothing");
    for data in [&b"\xff\xff"[..], b"\x0a"] {
        assert!(entries::take_over(&normal(data.to_vec()), &mut cluster).is_err());
    }
}

#[test]
fn members_are_read_from_the_v2_store_in_a_snap_file() {
    let node = |value: &str| serde_json::json!({ "Path": "x", "Value": value, "Children": null });
    let of = |children: BTreeMap<&str, serde_json::Value>| serde_json::json!({ "Path": "x", "Value": "", "Children": children });
    let first = of(BTreeMap::from([
        ("attributes", node(r#"{"name":"m1","clientURLs":["http://a:2379"]}"#)),
        ("raftAttributes", node(r#"{"peerURLs":["http://a:2380"]}"#)),
    ]));
    let unstarted = node(r#"{"peerURLs":["http://b:2380"],"isLearner":true}"#);
    let second = of(BTreeMap::from([("raftAttributes", unstarted)]));
    let of_cluster = of(BTreeMap::from([
        ("members", of(BTreeMap::from([("8e9e05c52164694d", first), ("2", second)]))),
        ("removed_members", of(BTreeMap::from([("c", node("removed"))]))),
        ("version", node("3.5.0")),
    ]));
    let tree = serde_json::json!({ "Root": of(BTreeMap::from([("0", of_cluster)])) }).to_string();
    let metadata = SnapshotMetadata { index: 100_001, term: 4, ..Default::default() };
    let data = Snapshot { data: Some(tree.into_bytes()), metadata }.encode_to_vec();
    let file = SnapFile { crc: crc32c::crc32c(&data), data: Some(data) }.encode_to_vec();

    let known = members::of_snap_file(&file).expect("readable");
    assert_eq!((known.index, known.version.as_deref()), (100_001, Some("3.5.0")));
    let ids: Vec<_> = known.cluster.members().map(|m| (m.id, &*m.name, m.is_learner)).collect();
    assert_eq!(ids, [(2, "", true), (0x8e9e_05c5_2164_694d, "m1", false)]);
    assert!(known.cluster.is_removed(12));
    for at in 0..file.len() {
        let mut changed = file.clone();
        changed[at] ^= 1;
        assert!(members::of_snap_file(&changed).is_err(), "byte {at}");
        assert!(members::of_snap_file(&file[..at]).is_err(), "{at} bytes");
    }
}

#[test]
fn members_round_trip_through_the_v2_store() {
    let told = |member: Member| Member {
        name: "first".to_owned(),
        client_urls: vec!["http://a:2379".to_owned()],
        ..member
    };
    let members = [told(member(1, false)), member(2, true)];
    let cluster = Cluster::restore(0, members).with_removed([0xc]);
    let known = members::of_tree(&members::tree(&cluster, "3.6.0"), 9).expect("readable");
    assert_eq!((known.cluster, known.version.as_deref()), (cluster, Some("3.6.0")));
}

#[test]
fn arbitrary_input_never_panics() {
    let mut random = seeded::Random::new(1);
    let mut next = || random.next_u64() >> 33;
    let mut cluster = Cluster::default();
    for _ in 0..20_000 {
        let bytes: Vec<u8> = (0..next() % 60).map(|_| (next() % 40) as u8).collect();
        let _ = Reader::default().file(&bytes, next() % 2 == 0, &mut |_, _| Ok(()));
        let _ = members::of_snap_file(&bytes);
        let entry = messages::Entry {
            kind: (next() % 3) as i32,
            term: next(),
            index: next(),
            data: Some(bytes.clone().into()),
        };
        let _ = entries::take_over(&entry, &mut cluster);
        let _ = entries::apply_to_members(&entry, &mut cluster);
        let _ = Record::decode(bytes.as_slice());
    }
}

#[test]
fn v3_request_that_publishes_client_urls_updates_the_member_list() {
    use crate::apply::envelope::{self, Kind};
    use crate::proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
    let client_urls = vec!["http://a:2379".to_owned()];
    let attributes = Attributes { name: "a".to_owned(), client_urls: client_urls.clone() };
    let request = ClusterMemberAttrSetRequest { member_id: 1, member_attributes: Some(attributes) };
    let data = envelope::wrap(7, Kind::MemberAttributes, &request.encode_to_vec());
    let entry = messages::Entry { kind: 0, term: 2, index: 5, data: Some(data.into()) };
    let mut cluster = Cluster::restore(1, [Member { id: 1, ..Member::default() }]);
    assert!(entries::is_of_members(&entry));
    assert_eq!(entries::apply_to_members(&entry, &mut cluster), Ok(None));
    assert_eq!(cluster.member(1).unwrap().client_urls, client_urls);
}
