//! Looks up the owners and the dependents of the objects that an undo would change.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::compare::{Earlier, PAGE_KEYS, next_key, range_of};
use super::roots;
use super::write::{failure, get};
use crate::archive::dependents::{Cascade, Dependents};
use crate::archive::orphans::{Objection, Orphans};
use crate::archive::undo::Change;
use crate::client::Method;
use crate::ctl::failure::Failure;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::KeyValue;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::Context;

/// Keys without values in one response.
const LISTED_KEYS: i64 = 10_000;
/// The longest chain of existing owners that is followed.
const SEARCHES_MAX: usize = 32;

#[derive(Default)]
pub struct Checked {
    /// The changes that must not be made.
    pub objections: BTreeMap<Bytes, Objection>,
    /// The objects that Kubernetes deletes together with those that the undo deletes.
    pub cascade: Cascade,
    /// The keys of the encrypted owners that the changes depend on.
    pub unchecked: BTreeSet<Bytes>,
}

pub fn check(
    context: &mut Context,
    earlier: &Earlier,
    mut changes: Vec<&Change>,
    keeps_claims: bool,
) -> Result<Checked, Failure> {
    roots::expect_one(&changes)?;
    let root = changes.iter().filter(|it| it.is_object()).find_map(|it| it.key.get(..it.root?));
    let mut scan = Scan::for_owners(root);
    let (mut checked, mut dependents) =
        (Checked::default(), Dependents::below(root.map(<[u8]>::len)));
    if changes.iter().any(|it| it.removes_object() || it.hides_uid()) {
        scan.run(context, false, &mut |_, kv| {
            dependents.add(&kv);
            Ok(())
        })?;
        if let Some(prefix) = scan.prefixes.last() {
            earlier.visit(context, prefix, |kv| dependents.add_earlier(kv))?;
        }
    }
    if keeps_claims {
        dependents.keep_claims();
    }
    // A change that is not made can be the cause of further objections.
    loop {
        let orphans = find_owners(context, earlier, &mut scan, &changes)?;
        let mut found = orphans.objections(&changes);
        checked.unchecked = orphans.unchecked;
        checked.cascade = dependents.cascade(&changes);
        let owners = std::mem::take(&mut checked.cascade.objections).into_iter();
        found.extend(owners.map(|(key, dependent)| (key, Objection::Owns(dependent))));
        changes.retain(|it| !found.contains_key(&it.key));
        if found.is_empty() {
            return Ok(checked);
        }
        checked.objections.append(&mut found);
    }
}

/// The keys below `prefix` with their values. If the user may not read them, it warns and returns `None`.
pub fn current_keys(
    context: &mut Context,
    prefix: &[u8],
) -> Result<Option<Vec<KeyValue>>, Failure> {
    let mut found = Vec::new();
    let is_allowed = Scan { prefixes: vec![prefix] }.run(context, false, &mut |_, kv| {
        found.push(kv);
        Ok(())
    })?;
    Ok(is_allowed.then_some(found))
}

/// Looks up the owners of `objects`, which are below `root`. `None` if the user may not do that.
pub fn owners_of(
    context: &mut Context,
    earlier: &Earlier,
    root: &str,
    objects: &[&Change],
) -> Result<Option<Orphans>, Failure> {
    let mut scan = Scan::for_owners(Some(root.as_bytes()));
    let found = find_owners(context, earlier, &mut scan, objects)?;
    Ok(scan.prefixes.last().map(|_| found))
}

/// Follows the chains of owners of the objects that `changes` write.
fn find_owners(
    context: &mut Context,
    earlier: &Earlier,
    scan: &mut Scan<'_>,
    changes: &[&Change],
) -> Result<Orphans, Failure> {
    let mut orphans = Orphans::after(changes.iter().copied());
    for _ in 0..SEARCHES_MAX {
        if !orphans.begin_search() {
            return Ok(orphans);
        }
        let mut found = Vec::new();
        let is_allowed = scan.run(context, true, &mut |context, listed| {
            if orphans.wants(&listed.key) {
                found.extend(get(context, &listed.key)?);
            }
            Ok(())
        })?;
        if !is_allowed {
            return Ok(Orphans::default());
        }
        for kv in found {
            orphans.add_current(&kv, earlier.get(context, kv.key.clone())?.as_ref());
        }
    }
    Err(Failure::error("a chain of owners is too long")
        .with_hint("--ignore-owners goes on without this check"))
}

type Visitor<'a> = &'a mut dyn FnMut(&mut Context, KeyValue) -> Result<(), Error>;

/// Reads all current keys below the widest prefix that the user may read.
struct Scan<'a> {
    /// The widest is last.
    prefixes: Vec<&'a [u8]>,
}

impl Scan<'_> {
    /// An owner may belong to another API server, but the user may be limited to the `root` of this one.
    fn for_owners(root: Option<&[u8]>) -> Scan<'_> {
        Scan { prefixes: root.into_iter().chain([&b""[..]]).collect() }
    }

    /// Returns false if the user may read none of the prefixes.
    fn run(
        &mut self,
        context: &mut Context,
        keys_only: bool,
        visit: Visitor<'_>,
    ) -> Result<bool, Failure> {
        while let Some(prefix) = self.prefixes.last() {
            match read(context, prefix, keys_only, visit) {
                Err(error) if error.is_permission_denied() => self.prefixes.pop(),
                result => return result.map(|()| true).map_err(failure),
            };
            if self.prefixes.is_empty() {
                eprintln!(
                    "warning: this user may not look up owners and dependents; Kubernetes deletes an object whose owners are gone"
                );
            }
        }
        Ok(false)
    }
}

fn read(
    context: &mut Context,
    prefix: &[u8],
    keys_only: bool,
    visit: Visitor<'_>,
) -> Result<(), Error> {
    let ((first, range_end), limit) =
        (range_of(prefix), if keys_only { LISTED_KEYS } else { PAGE_KEYS });
    let mut request = pb::RangeRequest { range_end, limit, keys_only, ..Default::default() };
    let mut next = Some(first);
    while let Some(key) = next {
        request.key = key;
        let page: pb::RangeResponse = context.try_call(Method::Range, &request)?;
        next = next_key(&page);
        page.kvs.into_iter().try_for_each(|kv| visit(context, kv))?;
    }
    Ok(())
}
