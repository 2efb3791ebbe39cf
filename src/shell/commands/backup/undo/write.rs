//! Writes the changes. A key that cannot be written holds up no other.

use std::time::Duration;

use bytes::Bytes;

use crate::archive::owners::Refusals;
use crate::archive::undo::{self, Change};
use crate::client::Method;
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::quote::quote;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::KeyValue;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::{self, Context};
use crate::shell::commands::out;

const CHANGED: &str = "it has changed since it was shown";
const ORPHANED: &str = "may have lost its owner, so Kubernetes may delete it; run this undo again now, without --shown-at";
const TOO_LARGE: &str =
    "it is too large for a transaction; --put-large-values writes it without one";

/// The time in which the controllers of Kubernetes should have seen the objects of one stage.
pub const STAGE_PAUSE: Duration = Duration::from_secs(2);

/// Why a write was refused; `None` if it was made.
type Refusal = Option<&'static str>;

pub fn failure(error: Error) -> Failure {
    ctl::failure(EXIT_ERROR, &error)
}

pub fn get(context: &mut Context, key: &Bytes) -> Result<Option<KeyValue>, Error> {
    let request = pb::RangeRequest { key: key.clone(), ..Default::default() };
    context.try_call(Method::Range, &request).map(|mut it: pb::RangeResponse| it.kvs.pop())
}

/// Returns the changes that were refused. It makes none that would do harm after those, or after the earlier `refusals`.
pub fn write(
    context: &mut Context,
    changes: &[Change],
    puts_large: bool,
    refusals: &mut Refusals,
) -> Result<Vec<Change>, Error> {
    let (mut rest, mut refused) = (changes, Vec::new());
    while !rest.is_empty() {
        let batch = undo::batch(rest);
        // A refusal means that nothing of the batch was written.
        if batch.len() == 1
            || batch.iter().any(|it| refusals.objection(it).is_some())
            || commit(context, undo::signed(undo::transaction(batch)))?.is_some()
        {
            for change in batch {
                let refusal = match refusals.objection(change) {
                    None => write_one(context, change, puts_large)?,
                    objection => objection,
                };
                let Some(why) = refusal else {
                    refusals.add_written(change);
                    continue;
                };
                out::print(format!("left alone {}: {why}\n", quote(&change.key)));
                refused.push(change.clone());
                if change.is_object() {
                    let current = get(context, &change.key)?.unwrap_or_default().value;
                    refusals.add(change, &current);
                    if refusals.may_have_orphaned(change, &current) {
                        eprintln!("warning: {} {ORPHANED}", quote(&change.key));
                    }
                }
            }
        } else {
            batch.iter().for_each(|it| refusals.add_written(it));
        }
        rest = &rest[batch.len()..];
        if rest.first().is_some_and(|next| next.stage > batch[0].stage) {
            std::thread::sleep(STAGE_PAUSE);
        }
    }
    out::print(format!("applied {} of {} changes\n", changes.len() - refused.len(), changes.len()));
    Ok(refused)
}

pub fn write_one(
    context: &mut Context,
    change: &Change,
    puts_large: bool,
) -> Result<Refusal, Error> {
    let txn = undo::transaction(std::slice::from_ref(change));
    let refusal = match commit(context, undo::signed(txn.clone()))? {
        Some(TOO_LARGE) => {
            commit(context, undo::signature_of(change))?;
            commit(context, txn)?
        }
        refusal => refusal,
    };
    if !matches!(refusal, Some(CHANGED | TOO_LARGE)) {
        return Ok(refusal);
    }
    let current = get(context, &change.key)?;
    let is_unchanged = current.as_ref().map_or(0, |kv| kv.mod_revision) == change.seen;
    match change.earlier.clone() {
        // An earlier run was interrupted.
        earlier if earlier == current.map(|kv| (kv.value, kv.lease)) => Ok(None),
        _ if !is_unchanged => Ok(Some(CHANGED)),
        Some((value, lease)) if puts_large && refusal == Some(TOO_LARGE) => {
            let put =
                pb::PutRequest { key: change.key.clone(), value, lease, ..Default::default() };
            match context
                .try_call::<pb::PutResponse>(Method::Put, &put)
                .map_or_else(refusal_in, |_| Ok(None))?
            {
                Some(TOO_LARGE) => {
                    Ok(Some("it exceeds --max-request-bytes of this command, or of the server"))
                }
                refusal => Ok(refusal),
            }
        }
        _ => Ok(refusal),
    }
}

fn commit(context: &mut Context, txn: pb::TxnRequest) -> Result<Refusal, Error> {
    let response = context.try_call::<pb::TxnResponse>(Method::Txn, &txn);
    response.map_or_else(refusal_in, |it| Ok((!it.succeeded).then_some(CHANGED)))
}

/// Tells an error of one request from one that later requests would get too.
fn refusal_in(error: Error) -> Result<Refusal, Error> {
    let known = [
        ("requested lease not found", "its lease is gone now"),
        ("permission denied", "this user may not write it"),
        ("too large", TOO_LARGE),
        ("larger than max", TOO_LARGE),
        ("too many operations", TOO_LARGE),
    ];
    let text = error.to_string();
    known.iter().find(|(part, _)| text.contains(part)).map(|(_, why)| Some(*why)).ok_or(error)
}
