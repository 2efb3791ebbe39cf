//! Reads the earlier keys, from the cluster's history or from the archive, and compares them with the current ones.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use prost::Message;

use super::roots::Roots;
use super::{Arguments, own_archive};
use crate::apply::Applier;
use crate::archive::dependents::Dependents;
use crate::archive::kubernetes::State;
use crate::archive::undo::{Change, Difference};
use crate::archive::{Catalog, Chain, Target, Timeline};
use crate::client::Method;
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::proto::mvccpb::KeyValue;
use crate::proto::{etcdserverpb as pb, prefix_end};
use crate::shell::commands::backup::archive::Archive;
use crate::shell::commands::backup::choose::Access;
use crate::shell::commands::ctl::{self, Context};

/// Keys in one response. With the largest values, that is 300 MB.
pub const PAGE_KEYS: i64 = 200;

/// Where the earlier keys come from.
pub enum Earlier {
    History(i64),
    /// The state, and the archive and the range that it is from.
    Restored(Box<Applier>, Box<Archive>, Chain),
}

/// Reads the first page of the keys between two keys.
pub type PageReader<'a> = &'a mut dyn FnMut(Bytes, &Bytes) -> Result<pb::RangeResponse, Failure>;

/// A small read that the user is allowed to make.
pub fn probe(arguments: &Arguments) -> pb::RangeRequest {
    let key = range_of(arguments.prefix[0].as_bytes()).0;
    pb::RangeRequest { key, count_only: true, ..Default::default() }
}

pub fn header(arguments: &Arguments, context: &mut Context) -> Result<pb::ResponseHeader, Failure> {
    let response = context.call::<pb::RangeResponse>(Method::Range, &probe(arguments))?;
    Ok(response.header.unwrap_or_default())
}

pub fn is_compacted(
    arguments: &Arguments,
    context: &mut Context,
    revision: i64,
) -> Result<bool, Failure> {
    let request = pb::RangeRequest { revision, ..probe(arguments) };
    match context.try_call::<pb::RangeResponse>(Method::Range, &request) {
        Err(error) if !error.is_compacted() => Err(ctl::failure(EXIT_ERROR, &error)),
        result => Ok(result.is_err()),
    }
}

pub fn earlier(
    arguments: &Arguments,
    context: &mut Context,
    target: Target,
) -> Result<Earlier, Failure> {
    let names_archive = arguments.names_archive();
    if let (Target::Revision(revision), false) = (target, names_archive)
        && !is_compacted(arguments, context, revision)?
    {
        eprintln!("using revision {revision} of the cluster's own history");
        return Ok(Earlier::History(revision));
    }
    let Some(url) = &arguments.url else {
        let why = match target {
            _ if names_archive => "--timeline and --range choose within an archive".to_owned(),
            Target::Revision(revision) => format!("the cluster has compacted revision {revision}"),
            Target::Index(_) => "the cluster's own history has no indexes".to_owned(),
            _ => "the cluster's own history has no times".to_owned(),
        };
        return Err(Failure::error(format!("{why}, so the URL of an archive is needed")));
    };
    own_archive::restore(arguments, context, url, target)
}

/// The timelines that `--timeline` names, or else those of `cluster`; at least one.
pub fn timelines<'a>(
    access: &Access,
    archive: &mut Archive,
    catalog: &'a Catalog,
    cluster: u64,
) -> Result<Vec<&'a Timeline>, String> {
    let mut timelines = access.timelines(catalog)?;
    let is_named = access.names_timeline();
    timelines.retain(|it| is_named || it.origin().is_some_and(|(id, _)| id == cluster));
    if timelines.is_empty() {
        return Err(format!(
            "the archive has no timeline of cluster {cluster:x}; choose one with --timeline"
        ));
    }
    if !is_named && timelines.len() < catalog.timelines().len() {
        archive.warn(
            "the archive has timelines of other clusters too; a moment from one of them needs --timeline"
        );
    }
    Ok(timelines)
}

fn namespace_key(root: &OsString, name: &str) -> String {
    format!("{}/namespaces/{name}", root.to_string_lossy().trim_end_matches('/'))
}

pub fn range_of(prefix: &[u8]) -> (Bytes, Bytes) {
    match prefix {
        [] => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        prefix => (Bytes::copy_from_slice(prefix), prefix_end(prefix)),
    }
}

/// The key after the last one of a page, if there are more.
pub fn next_key(page: &pb::RangeResponse) -> Option<Bytes> {
    page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], b"\0"].concat().into())
}

fn page_request(key: Bytes, range_end: &Bytes, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key,
        range_end: range_end.clone(),
        revision,
        limit: PAGE_KEYS,
        ..Default::default()
    }
}

fn read(context: &mut Context, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
    context.try_call(Method::Range, request).map_err(|error| match error.is_compacted() {
        true => Failure::error(format!(
            "the cluster has compacted revision {} meanwhile",
            request.revision
        ))
        .with_hint("nothing was changed; show the changes again, without --shown-at"),
        false => ctl::failure(EXIT_ERROR, &error),
    })
}

impl Earlier {
    pub fn value(&self, context: &mut Context, key: Bytes) -> Result<Option<Bytes>, Failure> {
        Ok(self.get(context, key)?.map(|kv| kv.value))
    }

    pub fn get(&self, context: &mut Context, key: Bytes) -> Result<Option<KeyValue>, Failure> {
        Ok(self.page(context, key, &Bytes::new())?.kvs.pop())
    }

    pub fn visit(
        &self,
        context: &mut Context,
        prefix: &[u8],
        visit: impl FnMut(&KeyValue),
    ) -> Result<(), Failure> {
        visit_pages(&mut |key, end| self.page(context, key, end), prefix, visit)
    }

    /// Fails unless the namespace `name` was there, and was not terminating yet.
    pub fn expect_namespace(
        &self,
        context: &mut Context,
        root: &OsString,
        name: &str,
    ) -> Result<(), Failure> {
        let key = namespace_key(root, name);
        let why = match self.value(context, key.clone().into())? {
            None => "did not exist",
            Some(value) if State::of(&value) == State::Terminating => "was already terminating",
            Some(value) if State::of(&value) == State::Frozen => "was frozen by an earlier undo",
            Some(_) => return Ok(()),
        };
        let hint = format!("`ringd backup log URL --prefix {key}` shows when its deletion began");
        Err(Failure::error(format!("{key} {why} at that moment")).with_hint(hint))
    }

    pub fn page(
        &self,
        context: &mut Context,
        key: Bytes,
        end: &Bytes,
    ) -> Result<pb::RangeResponse, Failure> {
        match self {
            Earlier::History(revision) => read(context, &page_request(key, end, *revision)),
            Earlier::Restored(applier, ..) => restored_page(applier, key, end),
        }
    }
}

pub fn visit_pages(
    read: PageReader<'_>,
    prefix: &[u8],
    mut visit: impl FnMut(&KeyValue),
) -> Result<(), Failure> {
    let (first, end) = range_of(prefix);
    let mut next = Some(first);
    while let Some(key) = next {
        let page = read(key, &end)?;
        page.kvs.iter().for_each(&mut visit);
        next = next_key(&page);
    }
    Ok(())
}

pub fn restored_page(
    applier: &Applier,
    key: Bytes,
    end: &Bytes,
) -> Result<pb::RangeResponse, Failure> {
    let mut body = Vec::new();
    let read = applier.mvcc.range(applier.store.view(), &page_request(key, end, 0), &mut body);
    let more = read.map_err(|error| Failure::error(error.to_string()))?.more;
    // The body has only the keys.
    let page = pb::RangeResponse::decode(Bytes::from(body));
    Ok(pb::RangeResponse { more, ..page.map_err(|error| Failure::error(error.to_string()))? })
}

pub struct Compared {
    pub changes: Vec<Change>,
    /// The revision of the current keys that they are based on.
    pub revision: i64,
    /// The deleted keys outside of `--namespace` that were encrypted, so that the namespace may have owned them.
    pub hidden: Vec<Bytes>,
    /// The prefixes of other API servers, which `--namespace` leaves out.
    pub nested: BTreeSet<Bytes>,
}

pub fn compare(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &Earlier,
    revision: Option<i64>,
) -> Result<Compared, Failure> {
    let (mut difference, mut revision) = (Difference::default(), revision.unwrap_or(0));
    let mut dependents = Dependents::default();
    for (first, end) in arguments.prefix.iter().map(|it| range_of(it.as_bytes())) {
        let mut next = Some(first);
        while let Some(start) = next {
            let page = earlier.page(context, start.clone(), &end)?;
            next = next_key(&page);
            if arguments.namespace.is_some() {
                page.kvs.iter().for_each(|kv| dependents.add(kv));
            }
            difference.add_earlier(page.kvs);
            // The current keys in the same range may take several pages.
            let mut next_current = Some(start);
            while let Some(key) = next_current {
                let request = page_request(key, next.as_ref().unwrap_or(&end), revision);
                let page = read(context, &request)?;
                if revision == 0 {
                    revision = page.header.unwrap_or_default().revision;
                }
                next_current = next_key(&page);
                difference.add_current(page.kvs);
            }
        }
    }
    let text = arguments.containing.as_deref().unwrap_or_default().as_bytes();
    let (mut changes, mut roots) = (difference.finish(), Roots::new(earlier));
    for prefix in &arguments.prefix {
        let root = match arguments.namespace {
            Some(_) => Some(prefix.len()),
            None => roots.find(context, prefix.as_bytes())?,
        };
        changes
            .iter_mut()
            .filter(|it| it.key.starts_with(prefix.as_bytes()))
            // The prefix /a also matches the keys of an API server with the prefix /ab.
            .filter(|it| root.is_some_and(|len| it.key.get(len - 1) == Some(&b'/')))
            .for_each(|it| it.root = root);
    }
    let mut nested = BTreeSet::new();
    if let Some(name) = &arguments.namespace {
        nested = roots.remove_nested(context, &mut changes)?;
        let key = Bytes::from(namespace_key(&arguments.prefix[0], name));
        let value = earlier.value(context, key.clone())?;
        dependents.mark_owned(&mut changes, &key, &value.unwrap_or_default());
    } else {
        roots.correct(context, &mut changes)?;
    }
    let is_wanted = |it: &Change| {
        memchr::memmem::find(&it.key, text).is_some()
            && match &arguments.namespace {
                Some(name) => it.is_lost_with(name) || it.is_created_again(name),
                // An interrupted run has created a frozen namespace.
                None => {
                    it.seen == 0
                        || (it.state == State::Frozen && it.earlier.is_some())
                        || !arguments.deleted_only
                }
            }
    };
    let (changes, others): (Vec<_>, Vec<_>) = changes.into_iter().partition(is_wanted);
    let is_hidden = |it: &Change| {
        arguments.namespace.is_some()
            && it.seen == 0
            && it.earlier_state() == Some(State::Encrypted)
    };
    let hidden = others.into_iter().filter(is_hidden).map(|it| it.key).collect();
    Ok(Compared { changes, revision, hidden, nested })
}

/// Compares with the current keys. The API server compacts every five minutes, but the archive keeps the earlier revision.
pub fn compare_again(
    arguments: &Arguments,
    context: &mut Context,
    source: &mut Earlier,
) -> Result<Vec<Change>, Failure> {
    let mut compared = compare(arguments, context, source, None);
    if compared.is_err() {
        if let Earlier::History(revision) = *source {
            *source = earlier(arguments, context, Target::Revision(revision))?;
        }
        compared = compare(arguments, context, source, None);
    }
    compared.map(|it| it.changes)
}
