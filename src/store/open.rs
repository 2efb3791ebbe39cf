//! Creating and opening a store.

use super::checkpoint::Checkpoints;
use super::free::{Space, initial_space_page};
use super::limits::PAGE_SIZE;
use super::map::Map;
use super::meta::{Meta, Roots, Unusable, seed_of};
use super::node::{self, Node};
use super::page::{Corruption, KIND_LEAF, PageId, Tree, TxnId, is_sealed};
use super::pages::Pages;
use super::read_view::Committed;
use super::{Store, page::Page};
use std::sync::Arc;

/// The length of a new store: two meta pages and a space page.
const INITIAL_PAGES: u32 = 3;

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// A random id for a new store. It seeds the checksums, so that a page left on the same disk blocks by another
    /// store is rejected. Ignored when opening a store.
    pub store_id: u64,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("store: the file is {0} bytes long, which no store is")]
    Length(u64),
    #[error("store: neither meta page can be used: at offset 0 {0}; at offset {PAGE_SIZE} {1}")]
    NoMeta(&'static str, &'static str),
    #[error(
        "store: format version {version} at offset {offset}: this program reads versions 1 to 3"
    )]
    Version { offset: u64, version: u32 },
    #[error("store: page size {page_size} at offset {offset}: this program uses {PAGE_SIZE}")]
    PageSize { offset: u64, page_size: u32 },
    #[error(
        "store: the meta page at offset {offset} names {wanted} bytes, and the file has {file_len}"
    )]
    Truncated { offset: u64, wanted: u64, file_len: u64 },
    #[error("store: the map reserves {0} bytes, less than the file has")]
    Reservation(u64),
    #[error(transparent)]
    Corruption(#[from] Corruption),
}

/// Returns the file content of a new, empty store: the meta page of checkpoint 0, an unused second meta page, and an
/// allocation bitmap page. The caller should write it under a temporary name, sync it, rename it and sync the
/// directory, so that the file is never incomplete.
pub fn initial_image(options: &Options) -> Vec<u8> {
    let (space, space_checksum) = initial_space_page(seed_of(options.store_id));
    let meta = Meta {
        checkpoint_no: 0,
        txn: TxnId(0),
        store_id: options.store_id,
        mark: 0,
        page_count: INITIAL_PAGES,
        space_checksum,
        roots: Roots::default(),
        space_pages: vec![PageId(2)],
    };
    [meta.encode(), Page::ZERO, space].map(|page| page.0).concat()
}

/// A 64-bit ID lasts for billions of starts that each skip up to this many.
const SKIPPED_TRANSACTIONS_MAX: u64 = 1 << 30;

impl Store {
    /// Opens the store in the mapped file, which is `file_len` bytes long. The caller must have synced the file.
    pub fn open(map: Map, file_len: u64, _options: Options) -> Result<Store, OpenError> {
        // A partial page at the end is left over from a file extension that a crash interrupted.
        let file_pages =
            u32::try_from(file_len / PAGE_SIZE as u64).map_err(|_| OpenError::Length(file_len))?;
        // `newest_meta` relies on this to read the map.
        if file_pages < INITIAL_PAGES {
            return Err(OpenError::Length(file_len));
        }
        if map.reserved_bytes() < file_pages as usize * PAGE_SIZE {
            return Err(OpenError::Reservation(map.reserved_bytes() as u64));
        }
        let (meta, has_unusable_meta) = newest_meta(&map, file_len)?;
        let pages = Pages::new(map, file_pages, meta.seed());
        let Meta { txn, mark, roots, .. } = meta;
        let space =
            Space::load(&pages, meta.page_count, txn, &meta.space_pages, meta.space_checksum)?;
        Ok(Store {
            pages,
            space,
            roots,
            txn: txn.next(),
            uncommitted: false,
            held: None,
            is_suspended: false,
            committed: Committed { txn, mark, roots },
            checkpoints: Checkpoints::new(meta.checkpoint_no, mark, has_unusable_meta),
            rewritten_pages: 0,
            store_id: meta.store_id,
            #[cfg(test)]
            relabelled: 0,
            identity: Arc::new(()),
        })
    }
}

/// The state of one of the file's two meta pages, which checkpoints overwrite alternately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MetaSlot {
    pub offset: u64,
    /// The number of the checkpoint that this meta page describes, or the reason why the page is unusable. The reason
    /// cannot say whether a crash interrupted the page's write or the page was corrupted later, because both look the
    /// same.
    pub checkpoint: Result<u64, &'static str>,
}

impl Store {
    /// Reads both meta pages from the file. The usable one with the higher checkpoint number is the current one.
    pub fn meta_slots(&self) -> [MetaSlot; 2] {
        [0, 1].map(|slot| {
            let page = PageId(slot);
            let meta = self.pages.raw(page).map(|page| Meta::decode(page, slot));
            let checkpoint = match meta {
                Ok(Ok(meta)) => Ok(meta.checkpoint_no),
                Ok(Err(unusable)) => Err(reason(&unusable)),
                Err(corruption) => Err(corruption.what),
            };
            MetaSlot { offset: page.offset(), checkpoint }
        })
    }

    /// Whether the file may have had a later checkpoint, whose meta page is torn or damaged.
    pub(crate) fn may_have_lost_checkpoint(&self) -> bool {
        let opened = self.checkpoints.durable_no();
        let other = 1 - (opened % 2) as u32;
        let page = self.pages.raw(PageId(other));
        // A read error may have passed since the store was opened.
        self.checkpoints.has_unusable_meta
            || page.map_or(true, |page| may_hide_checkpoint(&Meta::decode(page, other), opened))
    }

    /// Skips a random number of transaction IDs. Call it before the first write. An interrupted checkpoint may have left
    /// pages with the next IDs, and after a lost write such a page would pass for the new one.
    pub(crate) fn skip_transactions(&mut self, random: u64) {
        assert!(!self.uncommitted, "no page has the old ID");
        self.txn = TxnId(self.txn.0 + random % SKIPPED_TRANSACTIONS_MAX);
    }

    /// If the store may have opened with an older checkpoint, verifies all of it. Later checkpoints may have reused its
    /// pages, and the next one would erase the only meta page that leads to a whole store.
    pub(crate) fn check_fallback(&self) -> Result<(), String> {
        let checked = self.may_have_lost_checkpoint().then(|| self.check()).transpose();
        checked.map(drop).map_err(|error| {
            format!("a meta page is damaged, and the other one leads to no whole store: {error}")
        })
    }

    /// The keys of all intact leaves in the file, including those that no meta page leads to.
    pub(crate) fn keys_in_file(&self) -> impl Iterator<Item = (Tree, Vec<u8>)> {
        let is_leaf = |page: &&Page| {
            page.kind() == KIND_LEAF
                && is_sealed(self.pages.seed(), &page.0)
                && node::validate(page).is_ok()
        };
        let pages = (0..self.pages.file_pages()).filter_map(|id| self.pages.raw(PageId(id)).ok());
        pages.filter(is_leaf).flat_map(|page| {
            let (leaf, tree) = (Node(page), page.header().tree);
            (0..leaf.count()).map(move |index| (tree, leaf.key(index).bytes().collect()))
        })
    }

    /// Verifies that the meta page of the last durable checkpoint is still intact in the file.
    pub(super) fn verify_newest_meta(&self) -> Result<(), Corruption> {
        // Only this slot: a running checkpoint may be overwriting the other one.
        let slot = (self.checkpoints.durable_no() % 2) as u32;
        match Meta::decode(self.pages.raw(PageId(slot))?, slot) {
            Ok(meta) if meta.checkpoint_no == self.checkpoints.durable_no() => Ok(()),
            Ok(_) | Err(_) => {
                Err(Corruption::new(PageId(slot), "the meta is not what was written"))
            }
        }
    }
}

fn reason(unusable: &Unusable) -> &'static str {
    match unusable {
        Unusable::Empty => "nothing has been written",
        Unusable::Magic => "there is no magic number",
        Unusable::Checksum => "the checksum is wrong",
        Unusable::PageSize(_) => "it is of another page size",
        Unusable::Version(_) => "it is of another version",
        Unusable::Invalid(what) => what,
    }
}

/// Whether the meta page `other` may have had a checkpoint after the one with the number `opened`.
fn may_hide_checkpoint(other: &Result<Meta, Unusable>, opened: u64) -> bool {
    other.as_ref().is_err_and(|why| *why != Unusable::Empty || opened > 0)
}

/// Reads the file's two meta pages, and returns the newer one. If one of them is torn or corrupt, returns the other and
/// true.
///
/// Fails if a meta page has a valid checksum but content that this program does not support. Falling back to the other
/// page could then lose acknowledged writes.
fn newest_meta(map: &Map, file_len: u64) -> Result<(Meta, bool), OpenError> {
    let slots = [0, 1].map(|slot| Meta::decode(&map.pages(slot, 1)[0], slot));
    let mut newest: Option<&Meta> = None;
    let mut why = ["it is not the newest"; 2];
    for (slot, decoded) in slots.iter().enumerate() {
        let page = PageId(slot as u32);
        let offset = page.offset();
        match decoded {
            Ok(meta) => {
                if newest.is_none_or(|other| other.checkpoint_no < meta.checkpoint_no) {
                    newest = Some(meta);
                }
            }
            Err(Unusable::Version(version)) => {
                return Err(OpenError::Version { offset, version: *version });
            }
            Err(Unusable::PageSize(page_size)) => {
                return Err(OpenError::PageSize { offset, page_size: *page_size });
            }
            Err(Unusable::Invalid(what)) => return Err(Corruption::new(page, what).into()),
            Err(unusable) => why[slot] = reason(unusable),
        }
    }
    let newest = newest.ok_or(OpenError::NoMeta(why[0], why[1]))?;
    let wanted = u64::from(newest.page_count) * PAGE_SIZE as u64;
    // Reading the missing pages through the map would raise SIGBUS.
    if wanted > file_len {
        let offset = PageId(newest.slot()).offset();
        return Err(OpenError::Truncated { offset, wanted, file_len });
    }
    let other = &slots[1 - newest.slot() as usize];
    Ok((newest.clone(), may_hide_checkpoint(other, newest.checkpoint_no)))
}
