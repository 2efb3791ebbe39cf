//! Writes with keys of their own, which can be looked for in every data directory whatever became of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use prost::Message;
use ringd::apply::Applier;
use ringd::apply::envelope::{self, Kind, Request};
use ringd::internals::life::Life;
use ringd::internals::open::Moment;
use ringd::internals::volume::File;
use ringd::internals::{self, settings::Repair};
use ringd::node::io::{Done, Io, Now, Queue, Work};
use ringd::node::{Node, Output};
use ringd::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, request_op};

use crate::member::Member;
use crate::random::Random;
use crate::volume::{Image, Mounted};
use crate::world::World;

#[derive(Default)]
pub struct Ledger {
    last: u64,
    /// The numbers of the writes without a response, each with its host, its process, and the applied index at which that
    /// has last lacked it.
    pending: Vec<(u64, u64, u64, u64)>,
    /// The acknowledged writes, by their numbers.
    pub(super) acknowledged: BTreeMap<u64, Acknowledged>,
    /// The writes that only a member with wrong data has made and acknowledged, each with its host and the wrong key that
    /// has decided it. The cluster lacks them.
    pub(super) wrongly_decided: BTreeMap<u64, (u64, Bytes)>,
    /// For each host with a copy and each other host, when the copy has last reached a serving member there, and that member's
    /// applied index.
    contacts: BTreeMap<(u64, u64), (u64, u64)>,
}

#[derive(Clone, Copy)]
pub(super) struct Acknowledged {
    pub cluster: u64,
    host: u64,
    /// The member's applied index at the end of that turn.
    index: u64,
    us: u64,
}

/// What a store has.
#[derive(Default)]
pub(super) struct Keys {
    pub writes: BTreeSet<u64>,
    /// Whether a value differs from what was written.
    pub has_wrong_value: bool,
    pub has_wrong_key: bool,
}

fn key_of(number: u64) -> String {
    format!("ledger/{number:06}")
}

fn value_of(number: u64) -> Vec<u8> {
    Random::new(number).bytes(200)
}

/// The number of the write with this key and this value, if there is one.
fn number_of(key: &[u8], value: &[u8]) -> Option<u64> {
    let number = str::from_utf8(key.strip_prefix(b"ledger/")?).ok()?.parse().ok()?;
    (value == value_of(number)).then_some(number)
}

/// Reads the keys from `key` to `end`. Returns `None` if a checksum fails.
fn read(applier: &Applier, key: &str, end: &str) -> Option<Keys> {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    let (request, mut body) = (RangeRequest { key, range_end, ..Default::default() }, Vec::new());
    applier.mvcc.range(applier.store.view(), &request, &mut body).ok()?;
    let mut keys = Keys::default();
    for kv in RangeResponse::decode(&body[..]).ok()?.kvs {
        match number_of(&kv.key, &kv.value) {
            Some(number) => _ = keys.writes.insert(number),
            _ if kv.key.starts_with(b"wrong/") => keys.has_wrong_key = true,
            _ => keys.has_wrong_value = true,
        }
    }
    Some(keys)
}

pub(super) fn keys_of(applier: &Applier) -> Option<Keys> {
    read(applier, "\0", "\0")
}

pub(super) fn has_write(applier: &Applier, number: u64) -> bool {
    read(applier, &key_of(number), "").is_some_and(|keys| !keys.writes.is_empty())
}

pub(super) fn has_wrong_key(applier: &Applier) -> Option<bool> {
    Some(read(applier, "wrong/", "wrong0")?.has_wrong_key)
}

pub(super) fn lacks_wrong_key(applier: &Applier, key: &[u8]) -> bool {
    read(applier, &String::from_utf8_lossy(key), "").is_some_and(|keys| !keys.has_wrong_key)
}

impl Ledger {
    pub(super) fn next_write(&mut self) -> (u64, PutRequest) {
        self.last += 1;
        let (key, value) = (key_of(self.last).into(), value_of(self.last).into());
        (self.last, PutRequest { key, value, ..PutRequest::default() })
    }

    /// The writes that some data directory must have.
    fn due(&self) -> impl Iterator<Item = u64> {
        self.acknowledged.keys().chain(self.wrongly_decided.keys()).copied()
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.acknowledged.is_empty()
    }

    /// The acknowledged writes after the index `after`, up to the index `last`.
    pub(super) fn acknowledged_between(&self, after: u64, last: u64) -> impl Iterator<Item = u64> {
        let is_between = move |it: &Acknowledged| after < it.index && it.index <= last;
        self.acknowledged.iter().filter(move |(_, it)| is_between(it)).map(|(number, _)| *number)
    }

    /// Forgets the writes that the backup lacks. Returns those among them that are not after the index `promised`.
    pub(super) fn keep_only_those_of(&mut self, restored: &Applier, promised: u64) -> Vec<u64> {
        let kept = keys_of(restored).expect("a sound restore").writes;
        let missing =
            self.acknowledged_between(0, promised).filter(|it| !kept.contains(it)).collect();
        self.acknowledged.retain(|number, _| kept.contains(number));
        missing
    }
}

impl World {
    pub(super) fn write_ledger(&mut self) {
        if self.params.has_model() || self.clients_stop {
            return;
        }
        let id = self.disasters.pick(&self.member_ids());
        let (member, ledger) =
            (self.members.get_mut(&id).expect("a member"), &mut self.life.ledger);
        let Some(process) = member.process.as_mut().filter(|process| process.is_open) else {
            return;
        };
        let put = ledger.next_write().1.encode_to_vec();
        if process.server.node_mut().propose(Kind::Put, &put).is_ok() {
            ledger.pending.retain(|(number, ..)| number + 20 > ledger.last);
            ledger.pending.push((ledger.last, id, member.incarnation, 0));
            self.wake_member(id);
        }
    }

    /// A member acknowledges a write in the turn in which it applies it.
    pub fn note_acknowledged(&mut self, id: u64) {
        let (member, ledger) = (&self.members[&id], &mut self.life.ledger);
        let applier = &member.node().expect("it has a turn").applier;
        let (cluster, index) = (applier.cluster.id, applier.applied_index());
        let by = Acknowledged { cluster, host: id, index, us: self.now_us };
        ledger.pending.retain_mut(|(number, host, incarnation, lacked_at)| {
            let is_applied = (*host, *incarnation) == (id, member.incarnation)
                && std::mem::replace(lacked_at, index) != index
                && has_write(applier, *number);
            ledger.acknowledged.extend(is_applied.then_some((*number, by)));
            !is_applied
        });
    }

    /// Records that `host` knows of no commit after the index `known` any more.
    pub fn forget_commits(&mut self, host: u64, known: u64) {
        let writes = self.life.ledger.acknowledged.iter();
        let forgotten = writes.filter(|(_, by)| by.host == host && by.index > known);
        self.life.injected.forgotten_commits.extend(forgotten.map(|(number, _)| *number));
    }

    /// Keeps the data of a host that leaves the simulation or is emptied, as a careful person would.
    pub fn shelve(&mut self, id: u64) {
        self.forget_commits(id, 0);
        self.forget_contacts(id);
        if let Some(member) = self.members.get(&id).filter(|_| !self.params.has_model()) {
            self.life.shelved.extend(member.all_asides().cloned());
            self.life.shelved.extend(member.has_data.then(|| member.image(&mut Random::new(0))));
        }
    }

    /// The writes that a person can get from `image`, had no bit flipped. A removed member refuses `--force-new-cluster`, but
    /// `ringd snapshot restore` reads its committed entries, as a plain start does.
    fn writes_in(&mut self, mut image: Image, counts_txns: bool) -> BTreeSet<u64> {
        image.log.undo_rot();
        image.store.undo_rot();
        (image.log.is_full, image.store.is_full) = (false, false);
        let forced = self.writes_after_start(image.clone(), true, counts_txns);
        forced.or_else(|| self.writes_after_start(image, false, counts_txns)).unwrap_or_default()
    }

    /// The writes that a start on `image` would apply or save. Returns `None` if the start is refused. With
    /// `counts_txns`, a saved transaction counts as the write that it makes on a wrong store.
    fn writes_after_start(
        &mut self,
        image: Image,
        is_forced: bool,
        counts_txns: bool,
    ) -> Option<BTreeSet<u64>> {
        let mut member = Member::new(1, self.seed, &self.params, false);
        member.load(image);
        member.level_max = ringd::version::LEVEL;
        let mut settings = member.begin_process();
        (settings.size, settings.repair) = (0, Repair::Nothing);
        settings.force_new_cluster = is_forced;
        settings.node.replay_dirty_bytes = u64::MAX / 2;
        let moment = Moment { now_ms: 0, unix_ms: 0, random: 1 };
        let mut volume = Mounted { member: &mut member, archive: &mut self.archive };
        let mut node = volume.open(&Life::new(settings, None), moment).ok()?.node;
        loop {
            node.turn(0, &mut Output::default()).expect("a sound store");
            node.drive(&[Queue::PageLoad], Now::without_commit_delay(0), |work| match work {
                Work::PageLoad(load) => Some(Done::PageLoad(load.number)),
                _ => None,
            });
            if node.unapplied() == 0 {
                let number = |entry| match envelope::unwrap(entry).ok()?.request {
                    Request::Put(put) => number_of(&put.key, &put.value),
                    Request::Txn(txn) if counts_txns => {
                        match txn.success.first()?.request.as_ref()? {
                            request_op::Request::RequestPut(put) => number_of(&put.key, &put.value),
                            _ => None,
                        }
                    }
                    _ => None,
                };
                let unsaved = internals::unsaved_entries(&node).into_iter().filter_map(number);
                let applied = keys_of(&node.applier).expect("a sound store").writes;
                return Some(unsaved.chain(applied).collect());
            }
        }
    }

    /// The writes in all data directories.
    fn kept_writes(&mut self, counts_txns: bool) -> BTreeSet<u64> {
        let current = self.members.values().filter(|member| member.has_data);
        let mut images: Vec<Image> =
            current.map(|member| member.image(&mut Random::new(0))).collect();
        images.extend(self.members.values().flat_map(|member| member.all_asides().cloned()));
        images.extend(self.life.shelved.iter().cloned());
        let dropped = self.dropped_writes();
        images
            .into_iter()
            .flat_map(|image| self.writes_in(image, counts_txns))
            .chain(dropped)
            .collect()
    }

    /// The writes that members have saved after a leader replaced them. Such a member cannot know of their commit.
    pub(super) fn dropped_writes(&self) -> BTreeSet<u64> {
        let current = self.members.values().map(|member| &member.files);
        let asides = self.members.values().flat_map(|member| member.asides.values());
        let old = asides.chain(&self.life.shelved).map(|image| &image.files);
        let files = current.chain(old).filter_map(|files| files.get(&File::Dropped));
        let lines = files.flat_map(|file| serde_json::Deserializer::from_slice(file).into_iter());
        let number = |line: serde_json::Value| {
            let request = &line["request"];
            let put = request.get("put").unwrap_or(&request["txn"]["success"][0]["request_put"]);
            let field = |name| BASE64_STANDARD.decode(put[name].as_str()?).ok();
            number_of(&field("key")?, &field("value")?)
        };
        lines.filter_map(|line| number(line.expect("a line of JSON"))).collect()
    }

    /// The writes in the data directory of `host`, if the ledger follows them.
    pub(super) fn writes_on(&mut self, host: u64) -> BTreeSet<u64> {
        let member =
            Some(&self.members[&host]).filter(|it| it.has_data && !self.params.has_model());
        let image = member.map(|member| member.image(&mut Random::new(0)));
        image.map(|image| self.writes_in(image, false)).unwrap_or_default()
    }

    /// Records which of the writes `taken` by a fault no host has any more. Only a person can find those.
    pub(super) fn note_taken_writes(&mut self, mut taken: BTreeSet<u64>) {
        for host in self.member_ids() {
            if !taken.is_empty() {
                taken = &taken - &self.writes_on(host);
            }
        }
        self.life.injected.on_no_host.extend(taken);
    }

    /// Records that bytes or a report from the host `from` have reached the host `to`.
    pub fn note_contact(&mut self, from: u64, to: u64) {
        let is_copy = self.members.get(&from).is_some_and(|it| it.is_stray);
        if is_copy
            && from != to
            && let Some(node) =
                self.members.get(&to).and_then(Member::node).filter(|it| it.is_ready())
        {
            self.life
                .ledger
                .contacts
                .insert((from, to), (self.now_us, node.applier.applied_index()));
        }
    }

    /// Forgets what `host` has heard from copies, because a fault or a person has taken its data.
    pub(super) fn forget_contacts(&mut self, host: u64) {
        self.life.ledger.contacts.retain(|(_, to), _| *to != host);
    }

    /// Returns the writes that exist only on isolated copies, and that have had no first contact: since the write, those
    /// copies have reached no serving member. No member dials a copy, and a copy dials only the addresses of the members.
    /// So a copy is isolated if none of those serves. With etcd's flags, it reaches neither its original nor a member that it
    /// does not list.
    pub(super) fn writes_without_contact(&mut self) -> BTreeSet<u64> {
        let is_dialled = |by: &Member, it: &Member| {
            let is_listed = by.known_members.iter().any(|(id, _)| *id == it.facts.id);
            let is_peer = self.params.is_managed() || (it.facts.id != by.facts.id && is_listed);
            !it.is_stray && is_peer && it.node().is_some_and(Node::is_ready)
        };
        let is_apart = |id: &u64| {
            let host = &self.members[id];
            host.is_stray && !self.members.values().any(|it| is_dialled(host, it))
        };
        let (apart, others): (Vec<u64>, Vec<u64>) =
            self.member_ids().into_iter().partition(is_apart);
        if apart.is_empty() {
            return BTreeSet::new();
        }
        let (mut kept, mut shown) = (BTreeSet::new(), BTreeSet::new());
        for host in apart {
            let (writes, ledger) = (self.writes_on(host), &self.life.ledger);
            let contacts = || ledger.contacts.iter().filter(|((from, _), _)| *from == host);
            // A member that merely lags can notice no fork.
            let is_shown = |number: &&u64| {
                let write = ledger.acknowledged.get(number);
                write.is_some_and(|it| {
                    contacts().any(|(_, (us, index))| it.us < *us && it.index <= *index)
                })
            };
            shown.extend(writes.iter().filter(is_shown));
            kept.extend(writes);
        }
        shown.extend(others.into_iter().flat_map(|host| self.writes_on(host)));
        &kept - &shown
    }

    /// Records that an old copy on `host` has brought writes back that no host had.
    pub(super) fn note_returned_writes(&mut self, host: u64) {
        if !self.life.injected.on_no_host.is_empty() {
            let returned = self.writes_on(host);
            self.life.injected.on_no_host.retain(|number| !returned.contains(number));
        }
    }

    /// Called after a fault has destroyed a volume. Only faults beyond a minority can have destroyed the last copy of a
    /// write that the cluster has made. Call [`World::expect_writes_kept`] before the fault, so that this forgets no
    /// write that a member has deleted.
    pub(super) fn forget_unkept_writes(&mut self) {
        let is_beyond = self.life.injected.may_be_stopped || self.life.injected.may_have_forked;
        if is_beyond || !self.life.ledger.wrongly_decided.is_empty() {
            // A right store that has yet to apply the transaction will not make the wrongly decided write.
            let (kept, ledger) = (self.kept_writes(false), &mut self.life.ledger);
            ledger.acknowledged.retain(|number, _| !is_beyond || kept.contains(number));
            ledger.wrongly_decided.retain(|number, _| kept.contains(number));
        }
    }

    pub(super) fn expect_writes_kept(&mut self) {
        let lost = self.lost_writes();
        self.require_that(
            lost.is_empty(),
            format_args!("no data directory has the writes {lost:?}"),
        );
    }

    /// The acknowledged writes that no data directory has.
    fn lost_writes(&mut self) -> Vec<u64> {
        if !self.life.ledger.has_writes() {
            return Vec::new();
        }
        let stores = self.nodes().filter(|(_, node)| internals::has_store(node));
        let mut kept: BTreeSet<u64> =
            stores.filter_map(|(_, it)| keys_of(&it.applier)).flat_map(|it| it.writes).collect();
        if !self.life.ledger.due().all(|number| kept.contains(&number)) {
            kept.extend(self.kept_writes(true));
        }
        self.life.ledger.due().filter(|it| !kept.contains(it)).collect()
    }
}
