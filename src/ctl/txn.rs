//! Parses the input lines of `txn`: comparisons and operations.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Parser;

use super::args::{Del, Get, Put};
use super::failure::Failure;
use super::number;
use super::quote::{arguments, unquote};
use crate::proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

/// Parses a comparison such as `value("KEY") = "TEXT"`. The error message includes the line.
pub fn compare(line: &str) -> Result<pb::Compare, Failure> {
    let malformed = || {
        Failure::input(format!("malformed comparison: {line}"))
            .with_hint("a condition looks like value(\"KEY\") = \"TEXT\" or mod(\"KEY\") > \"0\"")
    };
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    let (key, rest) = unquote(rest.trim_start()).ok_or_else(malformed)?;
    let rest = rest.trim_start().strip_prefix(')').ok_or_else(malformed)?.trim_start();
    let end = rest.find(['"', '`', ' ', '\t']).ok_or_else(malformed)?;
    let (operator, rest) = rest.split_at(end);
    let (value, _) = unquote(rest.trim_start()).ok_or_else(malformed)?;
    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(malformed()),
    };
    let number = |radix| {
        let text = String::from_utf8_lossy(&value);
        number::integer(&text, radix)
            .map_err(|_| Failure::input(format!("invalid txn compare request: {line}")))
    };
    let (target, union) = match target.trim() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        // Lease IDs are hexadecimal, as the `lease` commands print them.
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => {
            let text = format!("malformed comparison: {line} (unknown target {other})");
            return Err(Failure::input(text)
                .with_hint("value, version, create, mod and lease can be compared"));
        }
    };
    Ok(pb::Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Default::default()
    })
}

/// A get, put or del operation on one input line of a transaction.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, infer_subcommands = true)]
enum Line {
    Get(Get),
    Put(Put),
    Del(Del),
}

/// Parses one `get`, `put` or `del` line of the input of `txn`. Returns the request, and any warning to show before the
/// transaction is sent.
pub fn operation(line: &str) -> Result<(pb::RequestOp, Option<String>), Failure> {
    let invalid = || {
        Failure::input(format!("invalid txn request: {line}"))
            .with_hint("get, put and del are understood, with their options")
    };
    let words = arguments(line).map_err(|why| Failure::input(format!("{why}: {line}")))?;
    if words.len() < 2 {
        return Err(Failure::input(format!("invalid txn compare request: {line}")));
    }
    let read = Line::try_parse_from(words.into_iter().map(OsString::from_vec));
    let mut warning = None;
    let request = match read.map_err(|_| invalid())? {
        Line::Get(get) => Request::RequestRange(get.request()?),
        // Standard input holds the transaction, so the value cannot be read from it.
        Line::Put(put) => Request::RequestPut(put.request(|| None)?),
        Line::Del(del) => {
            warning = del.warning();
            Request::RequestDeleteRange(del.request()?)
        }
    };
    Ok((pb::RequestOp { request: Some(request) }, warning))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn txn_comparisons_are_parsed() {
        let read = |line| compare(line).unwrap();
        let modified = read(r#"mod("key1") > "0""#);
        assert_eq!(modified.key, "key1");
        assert_eq!(modified.target_union, Some(TargetUnion::ModRevision(0)));
        assert_eq!(
            (modified.result(), modified.target()),
            (CompareResult::Greater, CompareTarget::Mod)
        );
        let value = read(r#"val("a\x00b")!="it's""#);
        assert_eq!((&value.key[..], value.result()), (&b"a\0b"[..], CompareResult::NotEqual));
        assert_eq!(read(r#"lease("a") = "ff""#).target_union, Some(TargetUnion::Lease(255)));
        for wrong in [
            "",
            "mod",
            "mod(a) = 1",
            r#"mod("a") ? "1""#,
            r#"mod("a") = "x""#,
            r#"size("a") = "1""#,
        ] {
            let failure = compare(wrong).unwrap_err();
            assert_eq!(failure.code, crate::ctl::failure::EXIT_INPUT, "{wrong}");
            assert!(failure.text.contains(wrong), "{failure}");
        }
    }

    #[test]
    fn txn_operations_parse_like_get_put_and_del() {
        let read = |line| operation(line).unwrap().0.request.unwrap();
        let Request::RequestPut(put) = read(r#"put key1 "some value" --lease=a"#) else { panic!() };
        assert_eq!(
            (&put.key[..], &put.value[..], put.lease),
            (&b"key1"[..], &b"some value"[..], 10)
        );
        let Request::RequestRange(get) = read("get a --prefix --limit 3") else { panic!() };
        assert_eq!((&get.range_end[..], get.limit), (&b"b"[..], 3));
        let (_, warning) = operation("del a b").unwrap();
        assert!(warning.unwrap().contains("\"a\" and \"b\""));
        for wrong in ["put", "put a", "move a b", "get a --nothing"] {
            assert!(operation(wrong).is_err(), "{wrong}");
        }
    }
}
