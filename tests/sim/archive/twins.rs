//! Copies of one cluster take the same steps with different keys, so they often have equal indexes and terms. Each of them
//! has the backup on in some of its lives, and all use one bucket.
//!
//! Every restored state must be one that a copy had, and no copy's uploads may hide those of another.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use ringd::apply::Applier;
use ringd::apply::envelope::Kind;
use ringd::archive::{Plan, Target};
use ringd::membership::Change;
use ringd::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};

use super::Archive;
use super::stops::{cluster, stop_all};
use crate::random::Random;
use crate::runs::seeds;
use crate::world::World;

type Keys = BTreeSet<Bytes>;

#[derive(Clone, Copy)]
enum Step {
    Put,
    ChangeMember,
    /// The members start again, so that a term may have no write.
    Restart,
}

struct Twin {
    number: u64,
    world: World,
    /// Its keys after each step.
    states: Vec<Keys>,
    /// Its keys at the end of its last life with a backup.
    uploaded: Option<Keys>,
}

fn keys(applier: &Applier) -> Keys {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let mut body = Vec::new();
    applier.mvcc.range(applier.store.view(), &all, &mut body).expect("a range");
    RangeResponse::decode(&body[..]).expect("a response").kvs.into_iter().map(|it| it.key).collect()
}

impl Twin {
    /// Runs with one seed are equal up to here.
    fn new(seed: u64, number: u64) -> Twin {
        let mut world = cluster(seed, if seed % 4 == 3 { 3 } else { 1 }, 1_000_000);
        world.clients_stop = true;
        world.set_backup(seed.is_multiple_of(3));
        world.committed_history.expects_url_updates = true;
        world.run_until(3_000_000);
        for id in world.member_ids() {
            world.stop(id);
            world.member(id).random = Random::new(!seed - id - 10 * number);
        }
        Twin { number, world, states: vec![Keys::new()], uploaded: None }
    }

    fn wait(&mut self, ms: u64) {
        self.world.run_until(self.world.now_us + ms * 1_000);
    }

    fn restart(&mut self) {
        self.world.member_ids().into_iter().for_each(|id| self.world.stop(id));
        self.world.member_ids().into_iter().for_each(|id| self.world.start(id));
        self.world.run_until_passed(20_000_000, |world| {
            let leads = world.nodes().any(|(_, node)| node.raft().is_leader());
            leads.then_some(()).ok_or("no leader is elected".to_owned())
        });
        self.wait(300);
    }

    fn last_index(&self) -> u64 {
        self.world.nodes().map(|(_, it)| it.raft().last_index().0).max().expect("a member")
    }

    fn take(&mut self, step: Step) {
        let leader = self.world.last_leader().expect("a leader");
        let key = format!("{}/{}", self.number, self.states.len()).into();
        let node = self.world.process(leader).server.node_mut();
        let proposed = match step {
            Step::Restart => return self.restart(),
            Step::Put => {
                node.propose(Kind::Put, &PutRequest { key, ..Default::default() }.encode_to_vec())
            }
            Step::ChangeMember => {
                let id = node.raft().id().0;
                let peer_urls = node.applier.cluster.member(id).expect("listed").peer_urls.clone();
                node.propose_change(Change::UpdatePeerUrls { id, peer_urls })
            }
        };
        proposed.expect("it leads");
        self.world.wake_member(leader);
        self.wait(40);
        self.states.push(keys(&self.world.process(leader).server.node().applier));
    }

    /// Writes up to `index`, because the backup adds entries of its own. Then it takes `steps`.
    fn live(&mut self, index: u64, steps: &[Step], random: &mut Random) {
        self.world.set_backup(random.one_in(2));
        self.restart();
        (self.last_index()..index).for_each(|_| self.take(Step::Put));
        steps.iter().for_each(|step| self.take(*step));
        if self.world.params.backs_up {
            self.wait(900);
            self.uploaded = self.states.last().cloned();
        }
        let world = &mut self.world;
        if random.one_in(2) {
            let signals_us = world.nodes().map(|(id, _)| (id, world.now_us)).collect();
            stop_all(world, signals_us, 0);
        }
        world.member_ids().into_iter().for_each(|id| world.stop(id));
        self.wait(50);
    }
}

fn check(archive: &mut Archive, twins: &[Twin]) -> Result<(), String> {
    let mut restorable = BTreeSet::new();
    for chain in archive.chains() {
        for index in chain.root().at.index..=chain.last_index() {
            let plan = Plan::new(&chain, Target::Index(index)).expect("the range has it");
            let found = keys(&archive.restore(&plan)?.applier);
            if !twins.iter().any(|it| it.states.contains(&found)) {
                return Err(format!("no copy had {found:?}"));
            }
            restorable.insert(found);
        }
    }
    let latest = archive.latest().map(|it| keys(&it));
    let uploaded = Vec::from_iter(twins.iter().flat_map(|it| &it.uploaded));
    for own in &uploaded {
        if !restorable.contains(*own) {
            return Err(format!("no range has {own:?}"));
        }
        if latest.as_ref().map_or(uploaded.len() == 1, |found| !own.is_subset(found)) {
            return Err(format!("the latest state is {latest:?}, although {own:?} was uploaded"));
        }
    }
    Ok(())
}

#[test]
fn copies_with_equal_indexes_and_terms_stay_apart() {
    for seed in seeds(60) {
        let random = &mut Random::new(seed);
        let mut twins = Vec::from_iter((0..2).map(|number| Twin::new(seed, number)));
        let (mut archive, mut now_us) = (Archive::new(seed), twins[0].world.now_us);
        archive.objects = twins[0].world.archive.objects.clone();
        for life in 1..=3 {
            let all = [Step::Put, Step::ChangeMember, Step::ChangeMember, Step::Restart];
            let steps = Vec::from_iter((0..random.below(3)).map(|_| random.pick(&all)));
            let index = if random.one_in(3) { 0 } else { 8 + 8 * life };
            for at in random.pick(&[[0, 1], [1, 0]]) {
                let twin = &mut twins[at];
                twin.world.run_until(now_us);
                twin.world.archive.objects = std::mem::take(&mut archive.objects);
                twin.live(index, &steps, random);
                archive.objects = std::mem::take(&mut twin.world.archive.objects);
                (archive.now_ms, now_us) = (twin.world.unix_ms(), twin.world.now_us);
                let result = check(&mut archive, &twins);
                assert_eq!(result, Ok(()), "seed {seed}: {:#?}", archive.objects.keys());
            }
        }
    }
}
