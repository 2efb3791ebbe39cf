//! Looks up the claims of persistent volumes in the namespaces that an undo changes.

use std::collections::BTreeSet;

use super::compare::Earlier;
use super::ownership::current_keys;
use crate::archive::undo::{Change, Difference};
use crate::archive::volumes::{self, Endangered};
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::shell::commands::ctl::Context;

/// Compares these claims with the earlier moment, whether or not the undo covers them.
pub fn endangered(
    context: &mut Context,
    earlier: &Earlier,
    changes: &[Change],
) -> Result<Endangered, Failure> {
    let mut found = Endangered::default();
    let affected = changes.iter().filter(|it| volumes::may_end_claims(it));
    for prefix in BTreeSet::from_iter(affected.filter_map(volumes::claims_near)) {
        let (current, mut difference) = (current_keys(context, &prefix)?, Difference::default());
        if !current.is_empty() {
            earlier.visit(context, &prefix, |kv| difference.add_earlier(vec![kv.clone()]))?;
            difference.add_current(current);
            found.add(prefix, difference.finish());
        }
    }
    Ok(found)
}

/// Fails if any claim is near enough to belong to an object that `changes` remove.
pub fn expect_none(context: &mut Context, changes: &[Change]) -> Result<(), Failure> {
    let removed = changes.iter().filter(|it| it.removes_object() || it.hides_uid());
    for prefix in BTreeSet::from_iter(removed.filter_map(volumes::claims_near)) {
        if let Some(claim) = current_keys(context, &prefix)?.first() {
            let why = format!(
                "Kubernetes may delete {} with its owner, and then the data of its volume",
                quote(&claim.key)
            );
            return Err(Failure::error(why).with_hint("set the reclaim policy Retain and add --include-volumes, or leave out --ignore-owners"));
        }
    }
    Ok(())
}

/// Fails unless all earlier claims are intact. The encrypted `volume` may have belonged to any of them.
pub fn expect_all(
    context: &mut Context,
    earlier: &Earlier,
    volume: &Change,
) -> Result<(), Failure> {
    let Some(prefix) = volumes::claims_near(volume) else { return Ok(()) };
    let mut difference = Difference::default();
    earlier.visit(context, &prefix, |kv| difference.add_earlier(vec![kv.clone()]))?;
    difference.add_current(current_keys(context, &prefix)?);
    let is_lost = |it: &Change| it.revives_object() || it.seen == 0;
    let Some(claim) = difference.finish().into_iter().find(is_lost) else { return Ok(()) };
    let why = format!(
        "{} would get its earlier reclaim policy, and its claim may be {}, which is gone or has changed",
        quote(&volume.key),
        quote(&claim.key)
    );
    let hint = "Kubernetes may then delete its data; undo its claim first, and add --ignore-owners if that claim is live";
    Err(Failure::error(why).with_hint(hint))
}
