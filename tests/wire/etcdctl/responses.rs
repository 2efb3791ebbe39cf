//! Checks how `ringd ctl` prints each response in each output format. `responses.txt` has etcdctl's output for the same
//! responses. `UPDATE=1` regenerates it, by running etcdctl against a mock server.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use prost::Message;
use ringd::ctl::print::{Answer, Health, Printer, Text};
use ringd::proto::{authpb, etcdserverpb as pb, mvccpb};
use tokio::net::{TcpListener, TcpStream};

use crate::block_on;
use crate::client::frame;
use crate::server::tool;

const FILE: &str = "tests/wire/etcdctl/responses.txt";
const FORMATS: [&str; 8] = [
    "-w simple",
    "-w simple --hex",
    "-w fields",
    "-w json",
    "-w table",
    "-w protobuf",
    "-w fields --hex",
    "-w json --hex",
];
/// Placeholder for the mock server's address. It has the same length, because the width of a table depends on its
/// cells.
const ENDPOINT: &str = "127.0.0.1:NNNNN";

/// The encoded responses that the mock server sends, by RPC path.
type Canned = BTreeMap<&'static str, Vec<Vec<u8>>>;

/// A test case: the command line, the mock server's responses, and the same responses as input for ringd's printer.
struct Case {
    args: &'static str,
    canned: Canned,
    answers: Vec<Answer<'static>>,
}

fn case<M: Message + 'static>(
    args: &'static str,
    method: &'static str,
    response: M,
    answer: impl Fn(&'static M) -> Answer<'static>,
) -> Case {
    let canned = BTreeMap::from([(method, vec![response.encode_to_vec()])]);
    Case { args, canned, answers: vec![answer(Box::leak(Box::new(response)))] }
}

impl Case {
    fn with(mut self, method: &'static str, responses: &[&dyn Encoded]) -> Case {
        self.canned.insert(method, responses.iter().map(|response| response.encoded()).collect());
        self
    }
}

trait Encoded {
    fn encoded(&self) -> Vec<u8>;
}

impl<M: Message> Encoded for M {
    fn encoded(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

fn header() -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: 0xcdf8_1819_4e3a_8c32,
        member_id: 0x8e9e_05c5_2164_694d,
        revision: 42,
        raft_term: 3,
    })
}

fn kv(key: &'static [u8], value: &'static [u8], lease: i64) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: key.into(),
        value: value.into(),
        lease,
        create_revision: 5,
        mod_revision: 41,
        version: 3,
    }
}

fn kvs() -> Vec<mvccpb::KeyValue> {
    vec![
        kv(b"plain", b"<a href=\"x\">&'</a>", 0),
        kv(
            "gr\u{fc}n \u{4e16}\u{2028}\u{a0}\u{1f600}".as_bytes(),
            b"tab\t\\ newline\n\x07\x7f",
            77,
        ),
        kv(b"\x00\xff\xc3", b"", i64::MAX),
    ]
}

fn members() -> Vec<pb::Member> {
    let urls = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect();
    vec![
        pb::Member {
            id: 0x8e9e_05c5_2164_694d,
            name: "gr\u{f6}\u{df}e \u{6f22}\u{5b57}".to_owned(),
            peer_urls: urls(&["http://10.0.0.1:2380"]),
            client_urls: urls(&["http://10.0.0.1:2379", "http://localhost:2379"]),
            is_learner: false,
        },
        pb::Member {
            id: 0xabc,
            peer_urls: urls(&["http://b:2380"]),
            is_learner: true,
            ..Default::default()
        },
    ]
}

fn keys() -> Vec<Case> {
    let event = |of, kv, prev_kv| mvccpb::Event { r#type: of, kv: Some(kv), prev_kv };
    let gone = mvccpb::KeyValue { key: "gone".into(), mod_revision: 42, ..Default::default() };
    let watched = pb::WatchResponse {
        header: header(),
        events: vec![
            event(0, kv(b"a", b"1", 0), None),
            event(0, kv(b"a", b"2", 0), Some(kv(b"a", b"1", 7))),
            event(1, gone, Some(kv(b"gone", b"\xff", 0))),
        ],
        ..Default::default()
    };
    let compacted = pb::WatchResponse {
        header: header(),
        canceled: true,
        compact_revision: 40,
        cancel_reason: "etcdserver: mvcc: required revision has been compacted".to_owned(),
        ..Default::default()
    };
    let created = pb::WatchResponse { created: true, header: header(), ..Default::default() };
    let responses = [
        pb::response_op::Response::ResponsePut(pb::PutResponse {
            prev_kv: Some(kv(b"a", b"1", 0)),
            ..Default::default()
        }),
        pb::response_op::Response::ResponseRange(pb::RangeResponse {
            kvs: kvs(),
            count: 3,
            ..Default::default()
        }),
        pb::response_op::Response::ResponseDeleteRange(pb::DeleteRangeResponse::default()),
    ];
    let responses =
        responses.map(|response| pb::ResponseOp { response: Some(response) }).into_iter().collect();
    vec![
        case(
            "get a",
            "/etcdserverpb.KV/Range",
            pb::RangeResponse { header: header(), kvs: kvs(), more: true, count: 9 },
            Answer::Get,
        ),
        case("get nothing", "/etcdserverpb.KV/Range", pb::RangeResponse::default(), Answer::Get),
        case(
            "put a 1",
            "/etcdserverpb.KV/Put",
            pb::PutResponse { header: header(), prev_kv: kvs().pop() },
            Answer::Put,
        ),
        case(
            "del a",
            "/etcdserverpb.KV/DeleteRange",
            pb::DeleteRangeResponse { header: header(), deleted: 3, prev_kvs: kvs() },
            Answer::Delete,
        ),
        case(
            "txn",
            "/etcdserverpb.KV/Txn",
            pb::TxnResponse { header: header(), succeeded: true, responses },
            Answer::Txn,
        ),
        Case {
            answers: vec![
                Answer::Watch(Box::leak(Box::new(watched.clone()))),
                Answer::Watch(Box::leak(Box::new(compacted.clone()))),
            ],
            args: "watch a",
            canned: BTreeMap::new(),
        }
        .with("/etcdserverpb.Watch/Watch", &[&created, &watched, &compacted]),
    ]
}

fn leases() -> Vec<Case> {
    let ttl = |ttl, granted_ttl, keys: &[&'static str]| pb::LeaseTimeToLiveResponse {
        header: header(),
        id: 0x1234,
        ttl,
        granted_ttl,
        keys: keys.iter().map(|key| (*key).into()).collect(),
    };
    const TTL: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
    vec![
        case(
            "lease grant 10",
            "/etcdserverpb.Lease/LeaseGrant",
            pb::LeaseGrantResponse { header: header(), id: 0x1234, ttl: 10, ..Default::default() },
            Answer::LeaseGrant,
        ),
        case(
            "lease revoke 1234",
            "/etcdserverpb.Lease/LeaseRevoke",
            pb::LeaseRevokeResponse { header: header() },
            |response| Answer::LeaseRevoke(0x1234, response),
        ),
        case("lease timetolive 1234 --keys", TTL, ttl(5, 10, &["a", "b c"]), |response| {
            Answer::LeaseTimeToLive(response, true)
        }),
        case("lease timetolive 1234", TTL, ttl(5, 10, &[]), |response| {
            Answer::LeaseTimeToLive(response, false)
        }),
        case("lease timetolive 1234 --keys", TTL, ttl(-1, 0, &[]), |response| {
            Answer::LeaseTimeToLive(response, true)
        }),
        case(
            "lease list",
            "/etcdserverpb.Lease/LeaseLeases",
            pb::LeaseLeasesResponse {
                header: header(),
                leases: [1, i64::MAX].map(|id| pb::LeaseStatus { id }).into(),
            },
            Answer::LeaseList,
        ),
        case(
            "lease list",
            "/etcdserverpb.Lease/LeaseLeases",
            pb::LeaseLeasesResponse { header: header(), leases: Vec::new() },
            Answer::LeaseList,
        ),
    ]
}

fn cluster() -> Vec<Case> {
    let status = pb::StatusResponse {
        header: header(),
        version: "3.7.5".to_owned(),
        storage_version: "3.7.0".to_owned(),
        db_size: 1_234_567,
        db_size_in_use: 1_000_001,
        db_size_quota: 2 << 30,
        leader: 0x8e9e_05c5_2164_694d,
        raft_index: 100,
        raft_term: 3,
        raft_applied_index: 99,
        errors: vec!["memberID:1  alarm:NOSPACE".to_owned(), "etcdserver: no leader".to_owned()],
        is_learner: false,
        downgrade_info: Some(pb::DowngradeInfo {
            enabled: true,
            target_version: "3.6.0".to_owned(),
        }),
    };
    let alarms = [(1, 1), (u64::MAX, 2), (0, 0), (7, 9)];
    let alarms = alarms.map(|(member_id, alarm)| pb::AlarmMember { member_id, alarm }).into();
    let downgrade = || pb::DowngradeResponse { header: header(), version: "3.7.0".to_owned() };
    const DOWNGRADE: &str = "/etcdserverpb.Maintenance/Downgrade";
    vec![
        case(
            "member add c --peer-urls=http://c:2380",
            "/etcdserverpb.Cluster/MemberAdd",
            pb::MemberAddResponse { header: header(), member: members().pop(), members: members() },
            Answer::MemberAdd,
        ),
        case(
            "member remove abc",
            "/etcdserverpb.Cluster/MemberRemove",
            pb::MemberRemoveResponse { header: header(), members: members() },
            |response| Answer::MemberRemove(0xabc, response),
        ),
        case(
            "member update abc --peer-urls=http://c:2380",
            "/etcdserverpb.Cluster/MemberUpdate",
            pb::MemberUpdateResponse { header: header(), members: members() },
            |response| Answer::MemberUpdate(0xabc, response),
        ),
        case(
            "member promote abc",
            "/etcdserverpb.Cluster/MemberPromote",
            pb::MemberPromoteResponse { header: header(), members: members() },
            |response| Answer::MemberPromote(0xabc, response),
        ),
        case(
            "member list",
            "/etcdserverpb.Cluster/MemberList",
            pb::MemberListResponse { header: header(), members: members() },
            Answer::MemberList,
        ),
        case(
            "endpoint hashkv",
            "/etcdserverpb.Maintenance/HashKV",
            pb::HashKvResponse {
                header: header(),
                hash: 7,
                compact_revision: -1,
                hash_revision: 42,
            },
            |response| {
                Answer::EndpointHashKv(Box::leak(Box::new([(ENDPOINT.to_owned(), *response)])))
            },
        ),
        case("endpoint status", "/etcdserverpb.Maintenance/Status", status.clone(), |response| {
            Answer::EndpointStatus(Box::leak(Box::new([(ENDPOINT.to_owned(), response.clone())])))
        }),
        case(
            "move-leader abc",
            "/etcdserverpb.Maintenance/MoveLeader",
            pb::MoveLeaderResponse::default(),
            |response| Answer::MoveLeader(0x8e9e_05c5_2164_694d, 0xabc, response),
        )
        .with("/etcdserverpb.Maintenance/Status", &[&status]),
        case(
            "alarm list",
            "/etcdserverpb.Maintenance/Alarm",
            pb::AlarmResponse { header: header(), alarms },
            Answer::Alarm,
        ),
        case("downgrade validate 3.6", DOWNGRADE, downgrade(), Answer::DowngradeValidate),
        case("downgrade enable 3.6", DOWNGRADE, downgrade(), Answer::DowngradeEnable),
        case("downgrade cancel", DOWNGRADE, downgrade(), Answer::DowngradeCancel),
    ]
}

fn users() -> Vec<Case> {
    let permission = |perm_type, key: &'static [u8], range_end: &'static [u8]| authpb::Permission {
        perm_type,
        key: key.into(),
        range_end: range_end.into(),
    };
    let perm = vec![
        permission(0, b"a", b""),
        permission(1, b"b", b"c"),
        permission(2, b"d", b"x"),
        permission(2, b"e\xff", b"f"),
        permission(0, b"\xff\xff", b"\0"),
        permission(0, b"", b"\0"),
    ];
    let names = || vec!["alice".to_owned(), "b \"b\"".to_owned()];
    vec![
        case(
            "auth status",
            "/etcdserverpb.Auth/AuthStatus",
            pb::AuthStatusResponse { header: header(), enabled: true, auth_revision: 7 },
            Answer::AuthStatus,
        ),
        case(
            "role add r",
            "/etcdserverpb.Auth/RoleAdd",
            pb::AuthRoleAddResponse { header: header() },
            |response| Answer::RoleAdd("r", response),
        ),
        case(
            "role get r",
            "/etcdserverpb.Auth/RoleGet",
            pb::AuthRoleGetResponse { header: header(), perm },
            |response| Answer::RoleGet("r", response),
        ),
        case(
            "role get root",
            "/etcdserverpb.Auth/RoleGet",
            pb::AuthRoleGetResponse { header: header(), perm: Vec::new() },
            |response| Answer::RoleGet("root", response),
        ),
        case(
            "role delete r",
            "/etcdserverpb.Auth/RoleDelete",
            pb::AuthRoleDeleteResponse { header: header() },
            |response| Answer::RoleDelete("r", response),
        ),
        case(
            "role list",
            "/etcdserverpb.Auth/RoleList",
            pb::AuthRoleListResponse { header: header(), roles: names() },
            Answer::RoleList,
        ),
        case(
            "role grant-permission r read a",
            "/etcdserverpb.Auth/RoleGrantPermission",
            pb::AuthRoleGrantPermissionResponse { header: header() },
            |response| Answer::RoleGrantPermission("r", response),
        ),
        case(
            "role revoke-permission r a",
            "/etcdserverpb.Auth/RoleRevokePermission",
            pb::AuthRoleRevokePermissionResponse { header: header() },
            |response| Answer::RoleRevokePermission("r", b"a", b"", response),
        ),
        case(
            "role revoke-permission r a b",
            "/etcdserverpb.Auth/RoleRevokePermission",
            pb::AuthRoleRevokePermissionResponse { header: header() },
            |response| Answer::RoleRevokePermission("r", b"a", b"b", response),
        ),
        case(
            "role revoke-permission r a --from-key",
            "/etcdserverpb.Auth/RoleRevokePermission",
            pb::AuthRoleRevokePermissionResponse { header: header() },
            |response| Answer::RoleRevokePermission("r", b"a", b"\0", response),
        ),
        case(
            "user add u:p",
            "/etcdserverpb.Auth/UserAdd",
            pb::AuthUserAddResponse { header: header() },
            |response| Answer::UserAdd("u", response),
        ),
        case(
            "user get u",
            "/etcdserverpb.Auth/UserGet",
            pb::AuthUserGetResponse { header: header(), roles: names() },
            |response| Answer::UserGet("u", response),
        ),
        case(
            "user list",
            "/etcdserverpb.Auth/UserList",
            pb::AuthUserListResponse { header: header(), users: names() },
            Answer::UserList,
        ),
        case(
            "user passwd u --interactive=false",
            "/etcdserverpb.Auth/UserChangePassword",
            pb::AuthUserChangePasswordResponse { header: header() },
            Answer::UserChangePassword,
        ),
        case(
            "user grant-role u r",
            "/etcdserverpb.Auth/UserGrantRole",
            pb::AuthUserGrantRoleResponse { header: header() },
            |response| Answer::UserGrantRole("u", "r", response),
        ),
        case(
            "user revoke-role u r",
            "/etcdserverpb.Auth/UserRevokeRole",
            pb::AuthUserRevokeRoleResponse { header: header() },
            |response| Answer::UserRevokeRole("u", "r", response),
        ),
        case(
            "user delete u",
            "/etcdserverpb.Auth/UserDelete",
            pb::AuthUserDeleteResponse { header: header() },
            |response| Answer::UserDelete("u", response),
        ),
    ]
}

/// Formats output for `responses.txt`: each line gets a prefix, and lines that are not printable text are escaped.
fn shown(out: &[u8], error: Option<&str>) -> String {
    let mut shown = String::new();
    for line in out.split_inclusive(|byte| *byte == b'\n') {
        let (mark, line) = match line.strip_suffix(b"\n") {
            Some(line) => ('|', line),
            None => ('\\', line),
        };
        let text = std::str::from_utf8(line).ok().filter(|text| !text.contains(char::is_control));
        let _ = match text {
            Some(text) => writeln!(shown, "{mark}{text}"),
            None => writeln!(shown, "{mark}={}", line.escape_ascii()),
        };
    }
    if let Some(error) = error {
        let _ = writeln!(shown, "!{error}");
    }
    shown
}

fn printed(case: &Case, format: &str) -> String {
    let name = format.split(' ').nth(1).unwrap_or_default();
    let printer = Printer::new(name, format.contains("--hex")).expect("a format");
    let mut text = Text::default();
    let done = case.answers.iter().try_for_each(|response| printer.print(response, &mut text));
    assert!(text.err.is_empty());
    shown(&text.out, done.err().as_deref())
}

#[test]
fn every_response_prints_like_etcdctl_in_every_format() {
    let cases: Vec<Case> = [keys(), leases(), cluster(), users()].into_iter().flatten().collect();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(FILE);
    let etcdctl = std::env::var_os("UPDATE").and_then(|_| tool("etcdctl"));
    if let Some(etcdctl) = etcdctl {
        let written = cases.iter().flat_map(|case| {
            let etcdctl = &etcdctl;
            FORMATS.map(move |format| {
                format!("${format} {}\n{}", case.args, written(etcdctl, case, format))
            })
        });
        std::fs::write(&file, written.collect::<String>()).expect("written");
    }
    let expected = std::fs::read_to_string(&file).expect("a file");
    let mut expected = expected.split('$').skip(1);
    let mut faults = String::new();
    for case in &cases {
        for format in FORMATS {
            let own = format!("{format} {}\n{}", case.args, printed(case, format));
            let theirs = expected.next().expect("an expected output for each case");
            // etcdctl fails to print some responses, for example after it has revoked a lease. ringd may print them.
            let is_better = theirs.contains("marshal unsupported") && !own.contains('!');
            if own != theirs && !is_better {
                let _ = writeln!(faults, "--- ringd\n{own}--- etcdctl\n{theirs}");
            }
        }
    }
    assert_eq!(expected.next(), None);
    assert!(faults.is_empty(), "{faults}");
}

#[test]
fn endpoint_health_prints_reason_for_unhealthy_endpoint() {
    let health = |is_healthy, error: &str| Health {
        endpoint: "a:2379".to_owned(),
        is_healthy,
        took: "1.5ms".to_owned(),
        error: error.to_owned(),
    };
    let all = [health(true, ""), health(false, "Active Alarm(s): NOSPACE ")];
    let print = |format| {
        let mut text = Text::default();
        let printer = Printer::new(format, false).expect("a format");
        printer
            .print(&Answer::EndpointHealth(&all), &mut text)
            .expect("the format supports this response");
        [text.out, text.err].map(|text| String::from_utf8(text).expect("a text"))
    };
    let [out, err] = print("simple");
    assert_eq!(out, "a:2379 is healthy: successfully committed proposal: took = 1.5ms\n");
    assert_eq!(err, "a:2379 is unhealthy: failed to commit proposal: Active Alarm(s): NOSPACE \n");
    assert_eq!(
        print("json")[0],
        "[{\"endpoint\":\"a:2379\",\"health\":true,\"took\":\"1.5ms\"},\
         {\"endpoint\":\"a:2379\",\"health\":false,\"took\":\"1.5ms\",\"error\":\"Active Alarm(s): NOSPACE \"}]\n"
    );
    assert!(print("fields")[0].ends_with("\"Error\" : Active Alarm(s): NOSPACE \n\n"));
    assert_eq!(
        print("table")[0],
        "\
┌──────────┬────────┬───────┬──────────────────────────┐
│ ENDPOINT │ HEALTH │ TOOK  │          ERROR           │
├──────────┼────────┼───────┼──────────────────────────┤
│   a:2379 │   true │ 1.5ms │                          │
│   a:2379 │  false │ 1.5ms │ Active Alarm(s): NOSPACE │
└──────────┴────────┴───────┴──────────────────────────┘
"
    );
}

/// Runs etcdctl against a mock server with the responses of `case`, and returns its output.
fn written(etcdctl: &Path, case: &Case, format: &str) -> String {
    let server = MockServer::start(case.canned.clone());
    let endpoint = server.address.to_string();
    assert_eq!(endpoint.len(), ENDPOINT.len(), "a port of five digits");
    let mut child = Command::new(etcdctl)
        .arg(format!("--endpoints={endpoint}"))
        .args(format.split(' ').chain(case.args.split(' ')))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("etcdctl starts");
    // Stdin is an empty transaction or a password.
    let input: &[u8] = if case.args == "txn" { b"\n\n\n" } else { b"secret\n" };
    // Ignore errors: most commands do not read stdin.
    let _ = child.stdin.take().expect("piped").write_all(input);
    let output = child.wait_with_output().expect("etcdctl ends");
    let mut out = output.stdout;
    if format.starts_with("-w simple") && case.args.starts_with("member add") {
        // Keep only the first line. The rest is startup configuration for the new member.
        out.truncate(1 + out.iter().position(|byte| *byte == b'\n').expect("a line"));
    }
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    let error = errors.lines().find_map(|line| line.strip_prefix("Error: "));
    let error = error.filter(|error| error.contains("supported"));
    // Cut off the rest of the message, which contains memory addresses.
    let error = error.and_then(|error| error.split(" (").next());
    shown(&out, error).replace(&endpoint, ENDPOINT)
}

/// A mock gRPC server that sends the same responses to every call of an RPC. It stops on drop.
struct MockServer {
    address: SocketAddr,
    end: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl MockServer {
    fn start(canned: Canned) -> MockServer {
        let (end, ended) = tokio::sync::oneshot::channel();
        let (at, address) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            block_on(async {
                let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
                at.send(listener.local_addr().expect("an address")).expect("the test waits");
                tokio::select! {
                    () = accept(listener, Arc::new(canned)) => {}
                    _ = ended => {}
                }
            });
        });
        let address = address.recv().expect("an address");
        MockServer { address, end: Some(end), thread: Some(thread) }
    }
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.end.take();
        let _ = self.thread.take().map(std::thread::JoinHandle::join);
    }
}

async fn accept(listener: TcpListener, canned: Arc<Canned>) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(serve(stream, Arc::clone(&canned)));
    }
}

async fn serve(stream: TcpStream, canned: Arc<Canned>) {
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
    // Keeps watch streams open.
    let mut open = Vec::new();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        let messages = canned.get(request.uri().path());
        let head = http::Response::builder().header("content-type", "application/grpc");
        let mut body = respond
            .send_response(head.body(()).expect("headers"), false)
            .expect("the stream is open");
        for message in messages.into_iter().flatten() {
            body.send_data(frame(message), false).expect("the stream is open");
        }
        if request.uri().path().ends_with("/Watch") {
            // If the stream ended, the client would open a new one.
            open.push((request, body));
            continue;
        }
        let mut tail = HeaderMap::new();
        let status = if messages.is_some() { "0" } else { "12" };
        tail.insert("grpc-status", status.parse().expect("a value"));
        body.send_trailers(tail).expect("the stream is open");
    }
    drop::<Vec<(http::Request<h2::RecvStream>, h2::SendStream<Bytes>)>>(open);
}
