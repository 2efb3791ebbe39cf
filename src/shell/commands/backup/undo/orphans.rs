//! Looks up the owners of the objects that an undo would write.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::compare::{next_key, range_of};
use super::write::get;
use crate::archive::kubernetes::Owner;
use crate::archive::orphans::Orphans;
use crate::archive::undo::Change;
use crate::client::Method;
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::proto::etcdserverpb as pb;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::{self, Context};

/// Keys without values in one response.
const PAGE_KEYS: i64 = 10_000;
/// The longest chain of existing owners that is followed.
const SEARCHES_MAX: usize = 32;

/// The keys of those `changes` that Kubernetes would delete, each with its missing owner.
pub fn find(context: &mut Context, changes: &[&Change]) -> Result<BTreeMap<Bytes, Owner>, Failure> {
    let mut orphans = Orphans::after(changes.iter().copied());
    for _ in 0..SEARCHES_MAX {
        if !orphans.begin_search() {
            return Ok(orphans.finish());
        }
        // An owner may belong to another API server, but the user may be limited to the prefix of this one.
        let root = changes.iter().find_map(|it| it.key.get(..it.root?));
        let result = match (search(context, &mut orphans, b""), root) {
            (Err(error), Some(root)) if error.is_permission_denied() => {
                search(context, &mut orphans, root)
            }
            (result, _) => result,
        };
        match result {
            Err(error) if error.is_permission_denied() => {
                eprintln!(
                    "warning: this user may not look up owners; Kubernetes deletes an object again if they are gone"
                );
                return Ok(BTreeMap::new());
            }
            result => result.map_err(|error| ctl::failure(EXIT_ERROR, &error))?,
        }
    }
    Err(Failure::error("a chain of owners is too long")
        .with_hint("--ignore-owners goes on without this check"))
}

fn search(context: &mut Context, orphans: &mut Orphans, prefix: &[u8]) -> Result<(), Error> {
    let (first, range_end) = range_of(prefix);
    let mut request =
        pb::RangeRequest { range_end, limit: PAGE_KEYS, keys_only: true, ..Default::default() };
    let mut next = Some(first);
    while let Some(key) = next {
        request.key = key;
        let page: pb::RangeResponse = context.try_call(Method::Range, &request)?;
        next = next_key(&page);
        for listed in page.kvs {
            if orphans.wants(&listed.key)
                && let Some(kv) = get(context, &listed.key)?
            {
                orphans.add_current(&kv.key, &kv.value);
            }
        }
    }
    Ok(())
}
