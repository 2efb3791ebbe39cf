use super::*;
use crate::ctl::failure::{EXIT_ARGUMENTS, EXIT_ERROR, EXIT_FEATURE};

fn read(line: &str, env: &[(&str, &str)]) -> Result<Parsed, Failure> {
    let env: Vec<_> = env.iter().map(|(name, value)| (name.into(), value.into())).collect();
    parse("etcdctl", line.split_whitespace().map(OsString::from).collect(), &env)
}

fn asked(line: &str) -> Arguments {
    match read(line, &[]) {
        Ok(Parsed::Run(arguments, _)) => *arguments,
        other => panic!("{line}: {other:?}"),
    }
}

fn get(line: &str) -> Get {
    let Invocation::Get(get) = asked(line).command else { panic!("{line}") };
    get
}

#[test]
fn clap_definition_is_valid() {
    command("etcdctl").debug_assert();
}

#[test]
fn every_etcdctl_command_exists() {
    let commands = "get put del txn watch compaction defrag move-leader lock elect make-mirror completion options \
        version lease/grant lease/revoke lease/keep-alive lease/list lease/timetolive member/add member/remove \
        member/update member/list member/promote endpoint/health endpoint/status endpoint/hashkv alarm/disarm \
        alarm/list downgrade/validate downgrade/enable downgrade/cancel snapshot/save auth/enable auth/disable \
        auth/status user/add user/delete user/get user/list user/passwd user/grant-role user/revoke-role role/add \
        role/delete role/get role/list role/grant-permission role/revoke-permission check/perf check/datascale";
    for path in commands.split_whitespace() {
        assert!(has_command(&path.split('/').collect::<Vec<_>>()), "{path}");
    }
}

#[test]
fn options_parse_as_in_etcdctl() {
    assert!(get("get a --prefix=true").prefix);
    assert!(!get("get --prefix a --prefix=false").prefix);
    assert_eq!(get("get a --limit -1 --limit=5").limit, 5);
    assert_eq!(get("get a --rev -1").rev, -1);
    assert_eq!(get("get -- --prefix=true").args, ["--prefix=true"]);
    let global =
        asked("get a -w json --endpoints a:1,b:2 --command-timeout=1m --insecure-transport=false")
            .global;
    assert_eq!((global.write_out.as_str(), global.endpoints.len()), ("json", 2));
    assert_eq!(global.command_timeout().as_secs(), 60);
    assert!(global.prefers_tls() && !asked("get a").global.prefers_tls());
    assert_eq!(asked("--hex get a").global.endpoints, ["127.0.0.1:2379"]);
    assert!(matches!(asked("mem l").command, Invocation::Member(Member::List(_))));
}

#[test]
fn environment_variables_set_global_options() {
    let env = [("ETCDCTL_ENDPOINTS", "a:1,b:2"), ("ETCDCTL_HEX", "true"), ("ETCDCTL_API", "3")];
    let Ok(Parsed::Run(arguments, warnings)) = read("get a", &env) else { panic!() };
    assert_eq!((arguments.global.endpoints.len(), arguments.global.hex), (2, true));
    assert!(warnings.is_empty(), "{warnings:?}");
    let twice = read("get a --endpoints c:3", &env).unwrap_err();
    assert!(twice.code == EXIT_ERROR && twice.text.contains("ETCDCTL_ENDPOINTS"), "{twice}");
    let strange = [("ETCDCTL_NOTHING", "1"), ("ETCDCTL_DIAL_TIMEOUT", "x"), ("ETCDCTL_KEY", "")];
    let Ok(Parsed::Run(_, warnings)) = read("get a", &strange) else { panic!() };
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    let Ok(Parsed::Run(arguments, _)) = read("endpoint health", &[("ETCDCTL_CLUSTER", "1")]) else {
        panic!()
    };
    assert!(matches!(
        arguments.command,
        Invocation::Endpoint { cluster: Cluster { cluster: true }, .. }
    ));
}

#[test]
fn secret_option_is_refused_as_the_value_of_an_option_but_not_as_an_argument() {
    let refused = read("get a --cacert --user root:pw", &[]).unwrap_err();
    assert_eq!(refused.text, "flag needs an argument: --cacert");
    for line in
        ["--user root:pw lock L -- docker run --user 1000", "--user root:pw put -- k --user"]
    {
        assert!(read(line, &[]).is_ok(), "{line}");
    }
}

#[test]
fn usage_errors_match_etcdctl_and_exit_with_1() {
    let table = [
        ("nonsense", "unknown command \"nonsense\" for \"etcdctl\""),
        ("get --nonsense", "unknown flag: --nonsense"),
        ("get -x", "unknown shorthand flag: 'x' in -x"),
        ("get a --rev", "flag needs an argument: --rev"),
        ("get a --prefix=x", "invalid argument \"x\" for \"--prefix\" flag: strconv.ParseBool"),
        ("get a --dial-timeout=5", "invalid argument \"5\" for \"--dial-timeout\" flag: "),
    ];
    for (line, text) in table {
        let failure = read(line, &[]).unwrap_err();
        assert!(failure.code == EXIT_ERROR && failure.text.starts_with(text), "{line}: {failure}");
        assert!(failure.hint.is_some());
    }
}

#[test]
fn help_requests_print_help_without_an_error() {
    for line in ["", "--help", "help", "member", "get --help", "help lease grant", "options"] {
        let Ok(Parsed::Print(text)) = read(line, &[]) else { panic!("{line}") };
        assert!(text.len() > 50, "{line}: {text}");
    }
    let Ok(Parsed::Print(options)) = read("options", &[]) else { panic!() };
    assert!(options.contains("--cacert") && options.contains("--keepalive-time"), "{options}");
}

#[test]
fn get_builds_key_ranges_and_rejects_bad_options() {
    let range = |line: &str| {
        let request = get(line).request().unwrap();
        (request.key.to_vec(), request.range_end.to_vec())
    };
    assert_eq!(range("get a"), (b"a".to_vec(), vec![]));
    assert_eq!(range("get a b"), (b"a".to_vec(), b"b".to_vec()));
    assert_eq!(range("get a --prefix"), (b"a".to_vec(), b"b".to_vec()));
    assert_eq!(range("get a --from-key"), (b"a".to_vec(), vec![0]));
    assert_eq!(prefix_range(b"a\xff\xff").1, &b"b"[..]);
    assert_eq!(prefix_range(b"\xff").1, &b"\0"[..]);
    let code = |line: &str| get(line).request().unwrap_err().code;
    assert_eq!(code("get"), EXIT_ARGUMENTS);
    assert_eq!(code("get a --prefix --from-key"), EXIT_ARGUMENTS);
    assert_eq!(code("get a b --prefix"), EXIT_ARGUMENTS);
    assert_eq!(code("get a --order=x"), EXIT_FEATURE);
    assert_eq!(code("get a --consistency=x"), EXIT_FEATURE);
}

#[test]
fn watch_parses_its_key_range_and_the_command_to_run() {
    let watch = |line: &str| match asked(line).command {
        Invocation::Watch(watch) => watch,
        other => panic!("{other:?}"),
    };
    let with_command = watch("watch a b --rev 3 -- echo --rev 4");
    assert_eq!((with_command.rev, with_command.exec.len()), (3, 3));
    assert_eq!(with_command.request(&[]).unwrap().range_end, "b");
    let env = [OsString::from("k")];
    assert_eq!(watch("watch -- echo").request(&env).unwrap().key, "k");
    for (line, env) in
        [("watch", &[][..]), ("watch a --", &[]), ("watch a", &env), ("watch a b --prefix", &[])]
    {
        assert_eq!(watch(line).request(env).unwrap_err().code, EXIT_ARGUMENTS, "{line}");
    }
}

#[test]
fn grant_permission_with_prefix_option_covers_all_keys_with_that_prefix() {
    let Invocation::Role(Role::GrantPermission(grant)) =
        asked("role grant-permission r readwrite a --prefix").command
    else {
        panic!()
    };
    let (role, _, key, end) = grant.check().unwrap();
    assert_eq!((role.as_str(), &key[..], &end[..]), ("r", &b"a"[..], &b"b"[..]));
}
