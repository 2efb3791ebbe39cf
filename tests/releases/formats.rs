//! Golden test of the on-disk format: store pages, a log batch, and every kind of record in the store's trees.
//!
//! `format-N.txt` is a dump of what the code wrote when format N was released. The current code must still produce all
//! of its lines, or directories with the same format number would differ. `UPDATE=1` may add lines, for a new kind of
//! record that earlier releases skip or reject. A changed line needs a new format number (`FORMAT` in
//! `src/shell/disk/data_dir.rs`), for which `UPDATE=1` creates a new file.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

use prost::Message;
use ringd::apply::envelope::{self, NOBODY};
use ringd::apply::{self, Applier};
use ringd::membership::{Change, Cluster, Member, ProposedChange};
use ringd::proto::authpb;
use ringd::proto::etcdserverpb as pb;
use ringd::proto::membershippb;
use ringd::raft::{ChangeStep, ConfChange, Configuration, NodeId};
use ringd::store::{MemoryDisk, Options, PAGE_SIZE, Store, TREES, Tree};

const STORE: Options = Options { store_id: 0x0123_4567_89ab_cdef };
const RESERVE_BYTES: u64 = 64 << 20;
const KINDS: [&str; 5] = ["meta", "space", "leaf", "inner", "run"];

fn number() -> u32 {
    let (_, after) = include_str!("../../src/shell/disk/data_dir.rs")
        .split_once("pub const FORMAT: u32 = ")
        .expect("the number of the format");
    after.split(';').next().and_then(|number| number.parse().ok()).expect("a number")
}

#[test]
fn on_disk_format_matches_its_golden_file() {
    let file = format!("tests/releases/format-{}.txt", number());
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(&file);
    let written = [log(), pages(), records(), chunks(), compressed()].concat();
    let released = std::fs::read_to_string(&path).unwrap_or_default();
    let lines: BTreeSet<&str> = written.lines().collect();
    let changed: Vec<_> = released.lines().filter(|line| !lines.contains(line)).take(9).collect();
    assert!(changed.is_empty(), "{file} has lines that are not written:\n{}", changed.join("\n"));
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &written).expect("the file of this format");
    } else {
        assert!(released == written, "{file} lacks what is written now; UPDATE=1 adds it");
    }
}

/// Appends a hex dump of `bytes` to `out`, with 16 bytes per line. Consecutive equal lines are shown once.
fn dump(out: &mut String, what: &str, bytes: &[u8]) {
    let mut former = None;
    for (number, line) in bytes.chunks(16).enumerate() {
        if former != Some(line) {
            let hex: String = line.iter().map(|byte| format!(" {byte:02x}")).collect();
            let _ = writeln!(out, "{what} {:04x} {hex}", number * 16);
        }
        former = Some(line);
    }
}

fn log() -> String {
    let options = wal::Options { segment_bytes: 16_384, batch_bytes: 4_096 };
    let mut writer = wal::Writer::new(options, wal::Recovered::default());
    writer.set_preamble(2, 0, b"repeated in each segment");
    writer.append(1, 7, &[b"in two ", b"parts"]);
    writer.append(1, 8, &[&[0xab; 600]]);
    let mut out = String::new();
    while let Some((id, op)) = writer.next_op() {
        if let wal::Op::Write { data, .. } = &op {
            dump(&mut out, "batch", data);
        }
        writer.op_done(id);
    }
    out
}

/// Dumps a store that has at least one page of each kind, and a key that is too long for a tree node.
fn pages() -> String {
    let disk = MemoryDisk::new(RESERVE_BYTES, &STORE);
    let mut store = disk.open().expect("a new store");
    let mut put = |tree, key: &[u8], value: &[u8], is_counted| {
        store.put(Tree(tree), key, value, is_counted).expect("a sound store");
    };
    put(0, b"small", b"value", true);
    put(0, b"small too", b"", false);
    put(0, b"beyond a leaf", &[0xcd; 4_097], true);
    for last in [b"a", b"b"] {
        put(1, &[&[b'l'; 3_488][..], last].concat(), b"of a long key", true);
    }
    // These values do not fit into one leaf, which forces an inner page.
    for key in 0..5 {
        put(2, &[b'k', key], &[key; 2_000], key % 2 == 0);
    }
    store.commit(0x1234);
    disk.checkpoint(&mut store);

    let image = disk.image();
    let (mut out, mut kinds) = (String::new(), BTreeSet::new());
    let mut pages = image.chunks(PAGE_SIZE).enumerate();
    while let Some((number, page)) = pages.next() {
        let kind = usize::from(page[16]);
        if kind == 0 {
            continue;
        }
        kinds.insert(kind);
        dump(&mut out, &format!("page {number} {}", KINDS[kind - 1]), page);
        if kind == 5 {
            // Only the first overflow page of a value has a header.
            let more = u32::from_le_bytes(page[28..32].try_into().expect("four bytes")) - 1;
            for (number, page) in pages.by_ref().take(more as usize) {
                dump(&mut out, &format!("page {number} run"), page);
            }
        }
    }
    assert_eq!(kinds.len(), KINDS.len(), "every kind of page: {kinds:?}");
    out
}

/// Applies requests of every kind, and dumps all entries of all trees.
fn records() -> String {
    let disk = MemoryDisk::new(RESERVE_BYTES, &STORE);
    let store = disk.open().expect("a new store");
    let member =
        |id: u64| Member { id, peer_urls: vec![format!("http://m{id}:2380")], ..Member::default() };
    let options = apply::Options { lease_ttl_min_s: 2, joins: false, level_max: 1 };
    let cluster = Cluster::restore(0xc1, [member(0x71), member(0x72)]);
    let mut applier = Applier::open(store, cluster, 0x71, options, 0).expect("a new member");
    let mut index = applier.applied_index();
    for (kind, request) in requests() {
        index += 1;
        let entry = envelope::wrap_for(NOBODY, index, kind, &request).into();
        let outcome = applier.apply(index, 3, &entry, 0).expect("a sound store");
        assert!(outcome.result.is_ok(), "{outcome:?}");
    }
    let learner = Member { is_learner: true, ..member(0x73) };
    let changes = [
        (Change::Add(learner), ChangeStep::AddLearner(NodeId(0x73))),
        (Change::Remove(0x72), ChangeStep::Remove(NodeId(0x72))),
    ];
    let mut out = String::new();
    let mut configuration = Configuration::default();
    configuration.voters.insert(NodeId(0x71));
    configuration.learners.insert(NodeId(0x73));
    for (change, step) in changes {
        index += 1;
        let proposed = ProposedChange { proposal: index, change };
        let change = ConfChange { context: proposed.encode().into(), ..ConfChange::of(step) };
        let _ = writeln!(out, "entry \"{}\"", change.encode().escape_ascii());
        let applied = applier.apply_change(index, 3, &proposed, &configuration.encode());
        assert!(applied.expect("a sound store").result.is_ok());
    }
    applier.commit().expect("a sound store");
    // Leave the compaction unfinished, so that the store contains its progress record.
    applier.compact_step(1).expect("a sound store");

    out + &entries(&applier.store)
}

/// Dumps values that are split into chunks, and the store version that makes the first release reject them.
fn chunks() -> String {
    let disk = MemoryDisk::new(RESERVE_BYTES, &STORE);
    let mut store = disk.open().expect("a new store");
    let mut mvcc = ringd::mvcc::Mvcc::open(&store).expect("a sound store");
    for value in [[b'a'; 5_000], [b'b'; 5_000]] {
        let put = pb::PutRequest {
            key: "cut".into(),
            value: value.to_vec().into(),
            ..Default::default()
        };
        mvcc.put(&mut store, &put).expect("a sound store");
    }
    store.commit(1);
    disk.checkpoint(&mut store);
    let image = disk.image();
    format!("versions of the metas {} {}\n{}", image[40], image[PAGE_SIZE + 40], entries(&store))
}

fn entries(store: &Store) -> String {
    let mut out = String::new();
    for tree in 0..TREES as u8 {
        let mut cursor = store.view().cursor(Tree(tree));
        let mut is_there = cursor.first().expect("a sound store");
        while is_there {
            let [key, value] = [cursor.key(), cursor.value().expect("a sound store")].map(shown);
            let is_counted = u8::from(cursor.is_counted());
            let _ = writeln!(out, "tree {tree} {key} = {value} {is_counted}");
            is_there = cursor.next().expect("a sound store");
        }
    }
    out
}

fn shown(bytes: &[u8]) -> String {
    if bytes.len() < 500 {
        return format!("\"{}\"", bytes.escape_ascii());
    }
    let head = bytes[..40].escape_ascii();
    format!("\"{head}\"..({} bytes, {:08x})", bytes.len(), crc32c::crc32c(bytes))
}

/// Returns encoded requests of every kind, each with its field number in `InternalRaftRequest`.
fn requests() -> Vec<(u32, Vec<u8>)> {
    use ringd::apply::envelope::Kind;
    use ringd::auth::Kind as Auth;
    let put = |key: &[u8], value: &[u8], lease| {
        let (key, value) = (key.to_vec().into(), value.to_vec().into());
        let request = pb::PutRequest { key, value, lease, ..Default::default() };
        (Kind::Put as u32, request.encode_to_vec())
    };
    let grant = pb::LeaseGrantRequest { id: 0x1ea5e, ttl: 60 };
    let gone = pb::DeleteRangeRequest { key: "a\0b".into(), ..Default::default() };
    let delete = pb::request_op::Request::RequestDeleteRange(gone.clone());
    let create = pb::request_op::Request::RequestPut(pb::PutRequest {
        key: "txn".into(),
        value: "1".into(),
        ..Default::default()
    });
    let ops = [create, delete].map(|op| pb::RequestOp { request: Some(op) });
    let txn = pb::TxnRequest { success: ops.into(), ..Default::default() };
    let role = |name: &str| {
        (Auth::RoleAdd as u32, pb::AuthRoleAddRequest { name: name.to_owned() }.encode_to_vec())
    };
    let permission = authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite as i32,
        key: "a".into(),
        range_end: "b".into(),
    };
    let permit = pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(permission) };
    let user = |name: &str| {
        let request = pb::AuthUserAddRequest {
            name: name.to_owned(),
            hashed_password: "aGFzaA==".to_owned(),
            options: Some(authpb::UserAddOptions { no_password: false }),
            ..Default::default()
        };
        (Auth::UserAdd as u32, request.encode_to_vec())
    };
    let member = |user: &str, role: &str| {
        let (user, role) = (user.to_owned(), role.to_owned());
        let request = pb::AuthUserGrantRoleRequest { user, role };
        (Auth::UserGrantRole as u32, request.encode_to_vec())
    };
    let attributes = membershippb::ClusterMemberAttrSetRequest {
        member_id: 0x71,
        member_attributes: Some(membershippb::Attributes {
            name: "m1".to_owned(),
            client_urls: vec!["http://m1:2379".to_owned()],
        }),
    };
    let version = membershippb::ClusterVersionSetRequest { ver: "3.6.0".to_owned() };
    let downgrade =
        membershippb::DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".to_owned() };
    let alarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate as i32,
        member_id: 0x71,
        alarm: pb::AlarmType::Nospace as i32,
    };
    vec![
        (Kind::MemberAttributes as u32, attributes.encode_to_vec()),
        (Kind::LeaseGrant as u32, grant.encode_to_vec()),
        put(b"a", b"first", 0),
        put(b"a", b"second", 0x1ea5e),
        put(b"a\0b", b"", 0),
        put(b"a", b"third", 0),
        put(&[b'l'; 4_000], b"of a long key", 0x1ea5e),
        put(b"large", &[7; 3_000], 0),
        (Kind::Txn as u32, txn.encode_to_vec()),
        put(b"a\0b", b"again", 0),
        (Kind::DeleteRange as u32, gone.encode_to_vec()),
        (
            Kind::Compaction as u32,
            pb::CompactionRequest { revision: 4, physical: true }.encode_to_vec(),
        ),
        role("root"),
        role("r"),
        (Auth::RoleGrantPermission as u32, permit.encode_to_vec()),
        user("root"),
        user("u"),
        member("root", "root"),
        member("u", "r"),
        (Kind::ClusterVersion as u32, version.encode_to_vec()),
        (Kind::Downgrade as u32, downgrade.encode_to_vec()),
        (Kind::Alarm as u32, alarm.encode_to_vec()),
        (Auth::Enable as u32, pb::AuthEnableRequest {}.encode_to_vec()),
    ]
}

/// Dumps a compressed log batch, and a store with a compressed value and an update of it.
fn compressed() -> String {
    let value: String = (0..100).map(|line| format!("line {line} of a value\n")).collect();
    let mut writer = wal::Writer::new(wal::Options::default(), wal::Recovered::default());
    writer.set_compression(true);
    writer.set_preamble(2, 0, b"repeated in each segment");
    writer.append(1, 7, &[value.as_bytes()]);
    let mut out = String::new();
    while let Some((id, op)) = writer.next_op() {
        if let wal::Op::Write { data, .. } = &op {
            dump(&mut out, "compressed batch", data);
        }
        writer.op_done(id);
    }
    let disk = MemoryDisk::new(RESERVE_BYTES, &STORE);
    let mut store = disk.open().expect("a new store");
    let mut mvcc = ringd::mvcc::Mvcc::open(&store).expect("a sound store");
    mvcc.set_compression(true);
    for (value, lease) in [(value.clone(), 0), (value.replace("50", "fifty"), 9)] {
        let put =
            pb::PutRequest { key: "pod".into(), value: value.into(), lease, ..Default::default() };
        mvcc.put(&mut store, &put).expect("a sound store");
    }
    store.commit(1);
    disk.checkpoint(&mut store);
    format!(
        "{out}version of a compressed store {}\n{}",
        disk.image()[PAGE_SIZE + 40],
        entries(&store)
    )
}
